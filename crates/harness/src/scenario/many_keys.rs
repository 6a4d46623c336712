//! Under one memory budget, ten times the keys must cost little more memory and restart time.

use crate::check::resources::{MemoryWatch, resident_mib};
use crate::node_client::NodeClient;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::workload::document_clients::{DocumentClients, Operation};
use crate::workload::documents::Documents;
use anyhow::{Context, ensure};
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX, redis_specs};
use flotilla_local_cluster::polling::wait_for;
use std::ops::Range;
use std::rc::Rc;
use std::time::Instant;

const GROWTH_MAX: f64 = 1.5;
/// The part of all keys that is written between two restarts. The time of a restart depends on the
/// distance to the last checkpoint, so each round has another one.
const ROUND_PART: u64 = 100;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.keys >= ROUND_PART, "--keys must be at least {ROUND_PART}");
    let mut specs = redis_specs(&context.directory, 1)?;
    options.set_threads(&mut specs[0]);
    specs[0].flags.push(format!("--memory-bytes={}MiB", options.memory_mib).into());
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let tenth = options.keys / 10;
    let few = measure(&mut cluster, options, 0..tenth).await?;
    let many = measure(&mut cluster, options, tenth..options.keys).await?;
    report.figure("keys", [tenth, options.keys]);
    for ((name, few), (_, many)) in few.into_iter().zip(many) {
        report.figure(name, [few, many]);
        report.bar(many <= GROWTH_MAX * few, format!("{name}: at most {GROWTH_MAX} times as much"));
    }
    report.add_faults(cluster.stop());
    Ok(())
}

/// Adds these keys, reads, and restarts the node several times.
async fn measure(
    cluster: &mut Cluster,
    options: &Options,
    added: Range<u64>,
) -> anyhow::Result<[(&'static str, f64); 3]> {
    let keys = added.end;
    let documents = Rc::new(Documents::new(options.key_bytes.into(), options.value_bytes));
    let address = cluster.spec(0).resp.context("no Redis address")?;
    let clients = DocumentClients::new(address, options.clients, Rc::clone(&documents));
    log(format!("loading up to {keys} keys"));
    let memory = MemoryWatch::start(cluster.process_ids());
    clients.load(added).await?;
    clients.random(Operation::Get, keys, options.duration).await?;
    let peak_mib = memory.stop().await[0];

    let mut times_ms = Vec::new();
    let mut started_mib = Vec::new();
    for _ in 0..options.rounds {
        clients.load(0..options.keys / ROUND_PART).await?;
        cluster.kill(&[0]);
        let began = Instant::now();
        cluster.launch(0)?;
        let mut client = NodeClient::new(cluster.spec(0).http, TIMEOUT_DEFAULT);
        let key = documents.key(keys - 1);
        let expected = Some(documents.value(keys - 1));
        let is_read = async || client.get(&key).await.is_ok_and(|value| value == expected);
        wait_for("the first read", START_TIME_MAX, is_read).await?;
        times_ms.push(began.elapsed().as_secs_f64() * 1e3);
        started_mib.push(resident_mib(&cluster.process_ids())[0] as f64);
    }
    log(format!("restarts: {times_ms:.0?} ms, {started_mib:?} MiB"));
    Ok([
        ("largest resident memory under load, MiB", peak_mib as f64),
        ("resident memory after a restart, MiB", Summary::of(started_mib).median),
        ("time from a kill to the first read, ms", Summary::of(times_ms).median),
    ])
}
