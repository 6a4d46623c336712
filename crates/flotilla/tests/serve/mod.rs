//! `flotilla serve` in difficult surroundings: broken output, wrong settings, copied data.

mod caching;
mod cluster_secret;
mod departures;
mod directory_sync;
mod disk_quota;
mod dismissal;
mod frozen_nodes;
mod local_users;
mod lost_writes;
mod members;
mod memory;
mod output;
mod pipeline_order;
mod redis_server;
mod second_cluster;
mod sentinel;
mod settings;

use crate::redis::Redis;
use crate::{WAIT_MAX, block_on, wait_for};
use flotilla_client::Client;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::{NodeProcess, NodeSpec, free_addresses, wait_ready};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use rustls::{ClientConnection, StreamOwned};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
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

fn connect_with_tls(
    cluster: &Cluster,
    address: SocketAddr,
) -> StreamOwned<ClientConnection, TcpStream> {
    let pem = wait_for("the authority", || block_on(cluster.client().get("/ca.pem")).ok());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&pem).expect("PEM")).expect("a certificate");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let config = Arc::new(config);
    wait_for("a handshake", || {
        let name = "localhost".try_into().expect("a name");
        let mut session = ClientConnection::new(Arc::clone(&config), name).expect("TLS");
        let mut socket = Redis::at(address).into_socket();
        session.complete_io(&mut socket).ok()?;
        Some(StreamOwned::new(session, socket))
    })
}

/// Compiles a C file of this directory, for `LD_PRELOAD`.
fn compile_library(name: &str, directory: &Path) -> PathBuf {
    let source = format!("{}/tests/serve/{name}.c", env!("CARGO_MANIFEST_DIR"));
    let library = directory.join(format!("{name}.so"));
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", &source, "-o"]).arg(&library);
    assert!(compiler.status().expect("a C compiler").success());
    library
}

fn exit_code(process: &mut NodeProcess) -> Option<i32> {
    wait_for("end of the process", || process.ended().expect("our child")).code()
}
