//! One store of the comparison: its data, and the figures of one run.

use super::figures::{
    CPU, Counters, Figures, MEDIAN_MS, Measurement, P99_MS, RATE, SLOWEST_SHARE, SYNC_MS,
};
use super::generator::{Cycle, Request};
use super::http;
use super::loads::{Data, PIPELINE_DEPTH, PRIMARIES, READS, REPLICATED, SCRIPTS, Work};
use crate::options::{Options, RunContext};
use crate::preferred::gather_leaders;
use crate::redis_client::{RedisClient, last_text};
use crate::report::Summary;
use crate::servers::Servers;
use crate::slow_disk::calls;
use crate::workload::app::App;
use crate::workload::ranking::add_members;
use anyhow::{Context, ensure};
use flotilla_load::process_cpu::thread_times;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_types::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A sync in progress can be in only one of the two counters that give the mean time.
const SYNC_TIME_SHARE_MIN: f64 = 0.8;

pub(super) struct Store {
    pub(super) name: String,
    /// Its options describe the data and the load.
    pub(super) context: RunContext,
    /// If the store is Flotilla. Only the control of `compare-sizes` has several.
    pub(super) clusters: Vec<Cluster>,
    /// If it is another store.
    servers: Option<Servers>,
    addresses: Vec<SocketAddr>,
    loaded: Vec<Data>,
    /// The words that replace `$value` and the like.
    variables: BTreeMap<&'static str, String>,
    rng: Rng,
}

impl Store {
    pub(super) fn of_servers(name: &str, servers: Servers, context: &RunContext) -> Store {
        let store = Store::new(name, servers.addresses.clone(), context);
        Store { servers: Some(servers), ..store }
    }

    /// Starts `count` unrelated clusters.
    pub(super) async fn start(
        name: &str,
        count: usize,
        context: &RunContext,
    ) -> anyhow::Result<Store> {
        let options = &context.options;
        let environment = calls::environment(context)?;
        let mut clusters = Vec::new();
        for number in 1..=count {
            let mut specs = context.subdirectory(&format!("cluster-{number}"))?.redis_specs()?;
            for spec in &mut specs {
                spec.environment.extend(environment.clone());
            }
            let cluster = Cluster::start(&context.binary, specs).await?;
            cluster.operator().wait_balanced(options.nodes, options.settle_time_max).await?;
            if options.prefer_leaders {
                gather_leaders(&cluster, 0, options.settle_time_max).await?;
            }
            clusters.push(cluster);
        }
        let used = if options.prefer_leaders { 1 } else { options.nodes };
        let addresses =
            clusters.iter().flat_map(|one| one.redis_addresses().into_iter().take(used)).collect();
        Ok(Store { clusters, ..Store::new(name, addresses, context) })
    }

    fn new(name: &str, addresses: Vec<SocketAddr>, context: &RunContext) -> Store {
        let options = &context.options;
        let rng = Rng::new(options.seed);
        // A store can neither compress such values, nor skip a write.
        let value = super::generator::NOISE.to_string().repeat(options.value_bytes);
        Store {
            name: name.to_owned(),
            context: context.clone(),
            clusters: Vec::new(),
            servers: None,
            addresses,
            loaded: Vec::new(),
            variables: BTreeMap::from([("$value", value), ("$far", "queues".to_owned())]),
            rng,
        }
    }

    pub(super) fn processes(&self) -> BTreeSet<u32> {
        let nodes = self.clusters.iter().flat_map(Cluster::process_ids);
        nodes.chain(self.servers.iter().flat_map(Servers::process_ids)).collect()
    }

    /// The processes that would share a machine.
    pub(super) fn machines(&self) -> Vec<Vec<u32>> {
        let nodes = self.clusters.iter().flat_map(Cluster::process_ids).map(|node| vec![node]);
        nodes.chain(self.servers.iter().flat_map(Servers::machines)).collect()
    }

    /// Returns the faults of the nodes.
    pub(super) fn stop(mut self) -> Vec<String> {
        self.clusters.iter_mut().flat_map(Cluster::stop).collect()
    }

    /// Writes the data of a load, unless an earlier load has.
    pub(super) async fn prepare(&mut self, work: &Work) -> anyhow::Result<()> {
        self.choose_far_key().await?;
        let data = work.data();
        if !self.loaded.contains(&data) {
            // Each address of another store is a primary, with keys of its own.
            let nodes = self.addresses.len().checked_div(self.clusters.len()).unwrap_or(1);
            for addresses in self.addresses.clone().chunks(nodes) {
                self.write(data, addresses).await?;
            }
            self.loaded.push(data);
        }
        Ok(())
    }

    async fn write(&mut self, data: Data, addresses: &[SocketAddr]) -> anyhow::Result<()> {
        let options = &self.context.options;
        let mut client = RedisClient::new(addresses[0]);
        match data {
            Data::None => {}
            Data::Scripts => {
                for (name, text) in SCRIPTS {
                    let reply = client.call(&["SCRIPT", "LOAD", text]).await?;
                    self.variables.insert(name, last_text(&reply).context("no hash")?.to_owned());
                }
            }
            Data::Once(command) => {
                client.call(&command.split(' ').collect::<Vec<_>>()).await?;
            }
            Data::Each(command) => {
                self.request(command).send_for_each(options.keys, addresses, &mut self.rng).await?;
            }
            Data::Ranking => {
                let name = |number| format!("player:{number:08}");
                add_members(&mut client, 0..options.members, name).await?;
            }
        }
        Ok(())
    }

    /// A cluster with one leader keeps the default.
    async fn choose_far_key(&mut self) -> anyhow::Result<()> {
        let Some(cluster) = self.clusters.first() else { return Ok(()) };
        let near = cluster.leader_of("queue").await?;
        for key in (0..20).map(|number| format!("queues:{number}")) {
            if cluster.leader_of(&key).await? != near {
                self.variables.insert("$far", key);
                break;
            }
        }
        Ok(())
    }

    fn request(&self, text: &str) -> Request {
        let mut text = text.to_owned();
        for (name, word) in &self.variables {
            text = text.replace(name, word);
        }
        let mut request = Request::new(&text);
        let is_read = text.split(' ').next().is_some_and(|command| READS.contains(&command));
        if [REPLICATED, PRIMARIES].contains(&self.name.as_str()) && !is_read {
            request.wait_for_replica();
        }
        request
    }

    /// Runs a load for the time of `--warm-up`.
    pub(super) async fn warm_up(&mut self, work: &Work) -> anyhow::Result<()> {
        // Only Flotilla has tables, whose merges begin later.
        let time = self.context.options.warm_up.filter(|_| self.servers.is_none());
        let Some(time) = time else { return Ok(()) };
        let duration = std::mem::replace(&mut self.context.options.duration, time);
        let result = self.send(work).await;
        self.context.options.duration = duration;
        result.map(drop)
    }

    /// Runs a load, and adds its cost to the figures of the clients.
    pub(super) async fn measure(&mut self, work: &Work) -> anyhow::Result<Measurement> {
        let counters = Counters::read(&self.clusters).await?;
        let threads = thread_times(&self.processes());
        let client_time = own_cpu_time();
        let mut run = self.send(work).await?;
        let per_operation = |time: Duration| time.as_secs_f64() * 1e6 / run.operations;
        if !matches!(work, Work::Jobs(_)) {
            let micros = per_operation(own_cpu_time().saturating_sub(client_time));
            run.figures.insert("client µs/op".to_owned(), micros);
        }
        for (thread, time) in thread_times(&self.processes()) {
            let before = threads.get(&thread).copied().unwrap_or_default();
            let micros = per_operation(time.saturating_sub(before));
            *run.figures.entry(CPU.to_owned()).or_default() += micros;
            if !self.clusters.is_empty() && micros >= 1.0 {
                run.figures.insert(format!("µs in {thread}"), micros);
            }
        }
        let later = Counters::read(&self.clusters).await?;
        run.figures.extend(later.figures_since(&counters, run.operations));
        if let (Some(time), Some(ms)) = (self.context.options.sync_time, run.figures.get(SYNC_MS)) {
            ensure!(
                *ms >= SYNC_TIME_SHARE_MIN * time.as_secs_f64() * 1e3,
                "a sync took {ms:.2} ms: --sync-time needs a dynamically linked binary"
            );
        }
        Ok(run)
    }

    /// Runs a load, and returns the figures of the clients.
    pub(super) async fn send(&mut self, work: &Work) -> anyhow::Result<Measurement> {
        let run = match *work {
            Work::Commands(..) | Work::Alone(..) | Work::Pipelined(..) => {
                self.send_commands(work).await?
            }
            Work::Http { .. } | Work::HttpToLeader { .. } => {
                http::send(&self.clusters, work, &self.context.options).await?
            }
            Work::Jobs(prefix) => self.run_jobs(prefix).await?,
        };
        ensure!(run.operations > 0.0, "no operation finished");
        Ok(run)
    }

    async fn send_commands(&mut self, work: &Work) -> anyhow::Result<Measurement> {
        let options = &self.context.options;
        let cycle = Cycle {
            requests: work.requests().iter().map(|text| self.request(text)).collect(),
            items: if work.data() == Data::Ranking { options.members } else { options.keys },
            depth: if let Work::Pipelined(..) = work { PIPELINE_DEPTH } else { 1 },
        };
        let connections = match work {
            Work::Alone(..) => 1,
            _ => options.clients * self.clusters.len().max(1),
        };
        let began = Instant::now();
        let tally =
            cycle.run(&self.addresses, connections, options.duration, &mut self.rng).await?;
        let seconds = began.elapsed().as_secs_f64();
        ensure!(tally.null_replies == 0, "data was not found");
        let times = Summary::of(tally.times_ms);
        let operations = tally.operations.iter().sum::<usize>() as f64;
        let mut figures = Figures::from([
            (RATE.to_owned(), operations / seconds),
            (MEDIAN_MS.to_owned(), times.median),
            (P99_MS.to_owned(), times.p99),
        ]);
        if self.addresses.len() > 1 && connections > 1 {
            let fewest = tally.operations.into_iter().min().unwrap_or(0);
            figures.insert(SLOWEST_SHARE.to_owned(), 100.0 * fewest as f64 / operations);
        }
        Ok(Measurement { operations, figures, by_second: tally.by_second })
    }

    async fn run_jobs(&self, prefix: &str) -> anyhow::Result<Measurement> {
        let Options { duration, clients, settle_time_max, .. } = self.context.options;
        let line = format!("queues/bullmq_rate.js {prefix} {} {clients}", duration.as_millis());
        let app = App::start(&self.context, &line, &self.addresses)?;
        let result = app.finish(duration + settle_time_max).await?;
        let [jobs, seconds]: [f64; 2] = serde_json::from_str(&result)?;
        let figures = Figures::from([(RATE.to_owned(), jobs / seconds)]);
        Ok(Measurement { operations: jobs, figures, by_second: Vec::new() })
    }
}

fn own_cpu_time() -> Duration {
    thread_times(&[std::process::id()].into()).into_values().sum()
}
