//! The same load on Flotilla and etcd with three members each, and on one process each of Redis,
//! Valkey and Kvrocks. The stores take turns, because the speed of the machine varies.

pub mod grpc;

use crate::options::{Options, RunContext};
use crate::plot;
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::servers::{self, Servers, wait_idle};
use anyhow::Context;
use flotilla_bulk::load::{self, Distribution, LoadError, LoadPlan, LoadReport, Protocol};
use flotilla_bulk::process_cpu::listening_processes;
use flotilla_local_cluster::cluster::{Cluster, loopback_specs, redis_specs};
use grpc::EtcdGrpc;
use std::net::SocketAddr;
use std::time::Duration;

const CONNECTIONS: [usize; 2] = [64, 256];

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
    let RunContext { binary, directory, options } = context;
    for program in ["etcd", "redis-server", "valkey-server", "kvrocks"] {
        report.figure(program, servers::version(program)?);
    }
    report.figure("processors", std::thread::available_parallelism().map_or(0, usize::from));
    let etcd = Servers::etcd(directory).await?;
    let redis = Servers::redis("redis-server", directory).await?;
    let valkey = Servers::redis("valkey-server", directory).await?;
    let kvrocks = Servers::kvrocks(directory).await?;
    let cluster = Cluster::start(binary, redis_specs(directory, 3)?).await?;
    let mut stores = vec![
        Store::new("Flotilla", Api::Http, &cluster.addresses()),
        Store::new("Flotilla as Redis", Api::Redis, &cluster.redis_addresses()),
        Store::new("etcd", Api::Grpc, &etcd.addresses),
        Store::new("Redis", Api::Redis, &redis.addresses),
        Store::new("Valkey", Api::Redis, &valkey.addresses),
        Store::new("Kvrocks", Api::Redis, &kvrocks.addresses),
    ];
    let mut clusters = vec![cluster];
    for (number, binary) in options.other.iter().enumerate() {
        let directory = directory.join(format!("other-{number}"));
        std::fs::create_dir(&directory)?;
        let cluster = Cluster::start(binary, loopback_specs(&directory, 3)?).await?;
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        stores.push(Store::new(&name, Api::Http, &cluster.addresses()));
        clusters.push(cluster);
    }
    compare(&stores, options, report).await?;
    for cluster in &mut clusters {
        report.add_faults(cluster.stop());
    }
    Ok(())
}

/// Measures all stores under each load, and compares the first with the others.
async fn compare(stores: &[Store], options: &Options, report: &mut Report) -> anyhow::Result<()> {
    for store in stores {
        store.preload(options).await.context(store.name.clone())?;
    }
    let mut groups = Vec::new();
    for (workload, read_percent) in [("put", 0), ("get", 100)] {
        for connections in CONNECTIONS {
            let name = format!("{workload}, {connections} connections");
            log(&name);
            let plan = |store: &Store| store.plan(options, read_percent, connections);
            let runs = take_turns(stores, options.rounds, plan).await?;
            let rates: Vec<f64> =
                runs.iter().map(|runs| median(runs, |run| run.operations_per_s)).collect();
            for (store, rate) in stores.iter().zip(&rates).skip(1) {
                let ratio = (100.0 * rates[0] / rate).round() / 100.0;
                report.figure(format!("{name}: times {}", store.name), ratio);
            }
            for (store, runs) in stores.iter().zip(&runs) {
                summarize(report, &format!("{name}: {}", store.name), runs);
            }
            groups.push((name, rates));
        }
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

    pub async fn preload(&self, options: &Options) -> Result<(), LoadError> {
        let plan = self.plan(options, 0, 256);
        match self.api {
            Api::Grpc => load::preload_over::<EtcdGrpc>(&plan, |_| ()).await,
            Api::Http | Api::Redis => load::preload(&plan, |_| ()).await,
        }
    }

    async fn measure(&self, plan: LoadPlan) -> Result<LoadReport, LoadError> {
        match self.api {
            Api::Grpc => load::run_over::<EtcdGrpc>(plan, |_, _| ()).await,
            Api::Http | Api::Redis => load::run(plan, |_, _| ()).await,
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
