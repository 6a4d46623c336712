//! The same load on Flotilla and etcd with three members each, and on one process each of Redis,
//! Valkey and Kvrocks. The stores take turns, because the speed of the machine varies.

pub mod grpc;

use crate::options::{FLOTILLA, Options, RunContext};
use crate::plot;
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::servers::{self, OtherStore, wait_idle};
use anyhow::{Context, bail, ensure};
use flotilla_load::process_cpu::listening_processes;
use flotilla_load::{Distribution, LoadError, LoadPlan, LoadReport, Protocol};
use flotilla_local_cluster::cluster::{Cluster, loopback_specs, redis_specs};
use grpc::EtcdGrpc;
use std::net::SocketAddr;
use std::time::Duration;

struct Load {
    name: &'static str,
    read_percent: u8,
    /// The connections, as a multiple of `--clients`.
    scale: usize,
    times_etcd_min: f64,
}

const LOADS: &[Load] = &[
    Load { name: "put", read_percent: 0, scale: 1, times_etcd_min: 4.0 },
    Load { name: "put-many", read_percent: 0, scale: 4, times_etcd_min: 0.0 },
    Load { name: "get", read_percent: 100, scale: 1, times_etcd_min: 9.0 },
    Load { name: "get-many", read_percent: 100, scale: 4, times_etcd_min: 0.0 },
];

#[derive(Clone, Copy)]
pub enum Api {
    Http,
    Grpc,
    Redis,
}

pub struct Store {
    name: String,
    api: Api,
    addresses: Vec<SocketAddr>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.sync_time.is_none(), "--sync-time cannot slow etcd: use compare-types");
    let loads = options.select(LOADS, |load| load.name)?;
    report.figure("processors", std::thread::available_parallelism().map_or(0, usize::from));
    let mut stores = Vec::new();
    let mut clusters = Vec::new();
    for (name, build) in context.builds()? {
        // Early releases have no Redis listener.
        let specs = if name == FLOTILLA { redis_specs } else { loopback_specs };
        let cluster = Cluster::start(&build.binary, specs(&build.directory, 3)?).await?;
        stores.push(Store::new(&name, Api::Http, &cluster.addresses()));
        if name == FLOTILLA && options.stores != [OtherStore::Etcd] {
            stores.push(Store::new("Flotilla as Redis", Api::Redis, &cluster.redis_addresses()));
        }
        clusters.push(cluster);
    }
    let mut running = Vec::new();
    for other in &options.stores {
        let api = match other {
            OtherStore::ValkeyReplicas | OtherStore::ValkeyPrimaries => {
                bail!("--stores: use compare-types for {}", other.name())
            }
            OtherStore::Etcd => Api::Grpc,
            _ => Api::Redis,
        };
        report.figure(other.program(), servers::version(other.program())?);
        let servers = other.start(context).await?;
        stores.push(Store::new(other.name(), api, &servers.addresses));
        running.push(servers);
    }
    compare(&stores, &loads, options, report).await?;
    for cluster in &mut clusters {
        report.add_faults(cluster.stop());
    }
    Ok(())
}

/// Measures all stores under each load, and compares the first with the others.
async fn compare(
    stores: &[Store],
    loads: &[&Load],
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    for store in stores {
        store.preload(options).await.context(store.name.clone())?;
    }
    let mut groups = Vec::new();
    for &&Load { read_percent, scale, times_etcd_min, .. } in loads {
        let workload = if read_percent == 0 { "put" } else { "get" };
        let connections = scale * options.clients;
        let name = format!("{workload}, {connections} connections");
        log(&name);
        let plan = |store: &Store| store.plan(options, read_percent, connections);
        let runs = take_turns(stores, options.rounds, plan).await?;
        let rates: Vec<f64> =
            runs.iter().map(|runs| median(runs, |run| run.operations_per_s)).collect();
        for (store, rate) in stores.iter().zip(&rates).skip(1) {
            let target = if matches!(store.api, Api::Grpc) { times_etcd_min } else { 0.0 };
            report.ratio(&format!("{name}: times {}", store.name), rates[0] / rate, target..);
        }
        for (store, runs) in stores.iter().zip(&runs) {
            summarize(report, &format!("{name}: {}", store.name), runs);
        }
        groups.push((name, rates));
    }
    if let Some(file) = &options.plot {
        let labels: Vec<String> = stores.iter().map(Store::label).collect();
        std::fs::write(file, plot::bars("Requests per second", &labels, &groups))?;
    }
    Ok(())
}

/// Returns the runs of each store. Every other round has the reverse order.
async fn take_turns(
    stores: &[Store],
    rounds: usize,
    plan: impl Fn(&Store) -> LoadPlan,
) -> anyhow::Result<Vec<Vec<LoadReport>>> {
    let processes = stores.iter().flat_map(|store| listening_processes(&store.addresses)).collect();
    let mut runs: Vec<_> = stores.iter().map(|_| Vec::new()).collect();
    let mut turns: Vec<_> = stores.iter().zip(&mut runs).collect();
    for _ in 0..rounds {
        for (store, runs) in &mut turns {
            wait_idle(&processes).await;
            let run = store.measure(plan(store)).await.context(store.name.clone())?;
            log(format!("{}: {:.0} op/s", store.name, run.operations_per_s));
            runs.push(run);
        }
        turns.reverse();
    }
    Ok(runs)
}

impl Store {
    pub fn new(name: &str, api: Api, addresses: &[SocketAddr]) -> Store {
        Store { name: name.to_owned(), api, addresses: addresses.to_vec() }
    }

    pub fn plan(&self, options: &Options, read_percent: u8, connections: usize) -> LoadPlan {
        LoadPlan {
            has_distinct_values: true,
            targets: self.addresses.clone(),
            protocol: match self.api {
                Api::Redis => Protocol::Redis { pipeline: 1 },
                // For gRPC, this only means one request at a time.
                Api::Http | Api::Grpc => Protocol::Flotilla,
            },
            connections,
            rate_per_s: None,
            duration: options.duration,
            operations_max: None,
            warmup: options.duration.min(Duration::from_secs(1)),
            read_percent,
            key_count: options.keys,
            distribution: Distribution::Uniform,
            value_bytes: options.value_bytes,
            leaders: None,
            token: None,
            authorities: None,
            seed: options.seed,
        }
    }

    async fn preload(&self, options: &Options) -> Result<(), LoadError> {
        let plan = self.plan(options, 0, 256);
        match self.api {
            Api::Grpc => flotilla_load::preload_over::<EtcdGrpc>(&plan, |_| ()).await,
            Api::Http | Api::Redis => flotilla_load::preload(&plan, &|_| ()).await,
        }
    }

    async fn measure(&self, plan: LoadPlan) -> Result<LoadReport, LoadError> {
        match self.api {
            Api::Grpc => flotilla_load::run_over::<EtcdGrpc>(plan, |_, _| ()).await,
            Api::Http | Api::Redis => flotilla_load::run(plan, &|_, _| ()).await,
        }
    }

    fn label(&self) -> String {
        match self.addresses.len() {
            1 => format!("{}, no replica", self.name),
            nodes => format!("{}, {nodes} nodes", self.name),
        }
    }
}

/// Reports the medians of one store under one load. Failed requests invalidate the comparison.
fn summarize(report: &mut Report, name: &str, runs: &[LoadReport]) {
    let mut figure = |unit: &str, of: fn(&LoadReport) -> f64| {
        report.figure(format!("{name}, {unit}"), median(runs, of));
    };
    figure("op/s", |run| run.operations_per_s);
    figure("median ms", |run| run.latency.p50);
    figure("99th percentile, ms", |run| run.latency.p99);
    figure("CPU s/100k", |run| run.server_cpu_s_per_100k.unwrap_or(0.0));
    figure("client's CPU s/100k", |run| run.client_cpu_s_per_100k.unwrap_or(0.0));
    if runs.iter().all(|run| run.batches.is_some()) {
        figure("writes per sync", |run| run.batches.unwrap_or_default().writes_per_sync);
    }
    let failures: u64 = runs.iter().map(LoadReport::failure_count).sum();
    let misses: u64 = runs.iter().map(|run| run.misses).sum();
    report.figure(format!("{name}, failures"), failures);
    report.require(failures == 0, format!("{name}: {failures} requests failed"));
    report.require(misses == 0, format!("{name}: {misses} gets did not find their value"));
    report.require(runs.iter().all(|run| run.operations > 0), format!("{name}: no responses"));
}

fn median(runs: &[LoadReport], figure: fn(&LoadReport) -> f64) -> f64 {
    Summary::of(runs.iter().map(figure)).median
}
