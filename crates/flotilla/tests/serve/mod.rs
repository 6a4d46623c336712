//! `flotilla serve` in difficult surroundings: broken output, wrong settings, copied data.

mod caching;
mod cluster_secret;
mod disk_quota;
mod dismissal;
mod frozen_nodes;
mod lost_writes;
mod members;
mod memory;
mod output;
mod second_cluster;
mod sentinel;
mod settings;

use crate::{WAIT_MAX, block_on, wait_for};
use flotilla_client::Client;
use flotilla_local_cluster::{NodeProcess, NodeSpec, free_addresses, wait_ready};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// `FLOTILLA_BINARY` selects another build.
fn binary() -> PathBuf {
    std::env::var_os("FLOTILLA_BINARY").unwrap_or(crate::binary().into()).into()
}

/// A node on free ports.
fn spec(name: &str, dir: &Path, join: Option<&NodeSpec>) -> NodeSpec {
    let addresses = free_addresses(2, None).expect("free ports");
    let join = join.iter().map(|seed| seed.http).collect();
    let mut spec = NodeSpec::new(name, dir, addresses[0], addresses[1], join);
    spec.flags.push("--shards=2".into());
    spec.environment.push(("XDG_RUNTIME_DIR".into(), dir.into()));
    spec
}

fn start(spec: &NodeSpec) -> NodeProcess {
    spec.start(&binary()).expect("started")
}

fn start_ready(spec: &NodeSpec) -> NodeProcess {
    let mut process = start(spec);
    block_on(wait_ready(spec, &mut process, WAIT_MAX)).expect("ready");
    process
}

fn client(spec: &NodeSpec) -> Client {
    Client::new(vec![spec.endpoint()], Duration::from_secs(10))
}

fn exit_code(process: &mut NodeProcess) -> Option<i32> {
    wait_for("end of the process", || process.ended().expect("our child")).code()
}
