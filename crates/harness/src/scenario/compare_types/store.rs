//! One store of the comparison: its data, and the figures of one run.

use super::generator::{Cycle, Request};
use super::loads::{Data, SCRIPTS, Work};
use crate::node_client::metric;
use crate::options::{Options, RunContext};
use crate::redis_client::{RedisClient, last_text};
use crate::report::Summary;
use crate::scenario::compare_etcd::{self, Api};
use crate::workload::app::App;
use crate::workload::ranking::add_members;
use anyhow::{Context, ensure};
use flotilla_bulk::load::{self, LoadPlan};
use flotilla_bulk::process_cpu::{listening_processes, thread_times};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_types::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub(super) const RATE: &str = "op/s";
pub(super) const CPU: &str = "CPU µs/op";
pub(super) const RUNS_PER_CALL: &str = "runs per call";
pub(super) const PER_COMMIT: &str = "op per commit";
pub(super) const SLOWEST_SHARE: &str = "slowest node, %";
pub(super) const NULLS: &str = "null replies";
const PIPELINE_COMMANDS: usize = 200;

pub(super) type Figures = BTreeMap<String, f64>;

pub(super) struct Store {
    pub(super) name: String,
    pub(super) processes: BTreeSet<u32>,
    /// If the store is Flotilla.
    pub(super) cluster: Option<Cluster>,
    addresses: Vec<SocketAddr>,
    loaded: Vec<Data>,
    /// The words that replace `$value` and the like.
    variables: BTreeMap<&'static str, String>,
    rng: Rng,
}

impl Store {
    pub(super) fn new(name: &str, addresses: Vec<SocketAddr>, options: &Options) -> Store {
        let mut rng = Rng::new(options.seed);
        // Each write must change its value, or a store could skip it.
        let mut value = "????????".to_owned();
        while value.len() < options.value_bytes {
            value.push(char::from(b'a' + rng.below(26) as u8));
        }
        Store {
            name: name.to_owned(),
            processes: listening_processes(&addresses),
            cluster: None,
            addresses,
            loaded: Vec::new(),
            variables: BTreeMap::from([("$value", value), ("$far", "queues".to_owned())]),
            rng,
        }
    }

    /// Writes the data of a load, unless an earlier load has.
    pub(super) async fn prepare(&mut self, work: &Work, options: &Options) -> anyhow::Result<()> {
        if let Work::Http { .. } = work {
            return Ok(self.http()?.preload(options).await?);
        }
        let Work::Commands(data, _) = *work else { return Ok(()) };
        self.choose_far_key().await?;
        if self.loaded.contains(&data) {
            return Ok(());
        }
        let mut client = RedisClient::new(self.addresses[0]);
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
                let mut request = self.request(command);
                let commands: Vec<_> = (0..options.keys)
                    .map(|key| request.fill(key, &mut self.rng).to_vec())
                    .collect();
                for batch in commands.chunks(PIPELINE_COMMANDS) {
                    client.pipeline(batch).await?;
                }
            }
            Data::Ranking => {
                let name = |number| format!("player:{number:08}");
                add_members(&mut client, 0..options.members, name).await?;
            }
        }
        self.loaded.push(data);
        Ok(())
    }

    /// A cluster with one leader keeps the default.
    async fn choose_far_key(&mut self) -> anyhow::Result<()> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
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
        Request::new(&text)
    }

    pub(super) async fn measure(
        &mut self,
        work: &Work,
        context: &RunContext,
    ) -> anyhow::Result<Figures> {
        let counters = self.counters().await;
        let threads = thread_times(&self.processes);
        let (operations, mut figures) = match *work {
            Work::Commands(data, requests) => self.send(data, requests, &context.options).await?,
            Work::Http { read_percent } => self.send_http(read_percent, &context.options).await?,
            Work::Jobs(prefix) => self.run_jobs(prefix, context).await?,
        };
        ensure!(operations > 0.0, "no operation finished");
        for (thread, time) in thread_times(&self.processes) {
            let time = time.saturating_sub(threads.get(&thread).copied().unwrap_or_default());
            let micros = time.as_secs_f64() * 1e6 / operations;
            *figures.entry(CPU.to_owned()).or_default() += micros;
            if self.cluster.is_some() && micros >= 1.0 {
                figures.insert(format!("µs in {thread}"), micros);
            }
        }
        if let (Some(before), Some(after)) = (counters, self.counters().await) {
            let [calls, runs, commits] = std::array::from_fn(|at| (after[at] - before[at]) as f64);
            if calls > 0.0 && commits > 0.0 {
                figures.insert(RUNS_PER_CALL.to_owned(), runs / calls);
                figures.insert(PER_COMMIT.to_owned(), operations / commits);
            }
        }
        Ok(figures)
    }

    /// Returns the number of operations, and the clients' figures.
    async fn send(
        &mut self,
        data: Data,
        requests: &[&str],
        options: &Options,
    ) -> anyhow::Result<(f64, Figures)> {
        let cycle = Cycle {
            requests: requests.iter().map(|text| self.request(text)).collect(),
            items: if data == Data::Ranking { options.members } else { options.keys },
        };
        let began = Instant::now();
        let tally =
            cycle.run(&self.addresses, options.clients, options.duration, &mut self.rng).await?;
        let seconds = began.elapsed().as_secs_f64();
        let times = Summary::of(tally.times_ms);
        let operations = times.count as f64;
        let mut figures = Figures::from([
            (RATE.to_owned(), operations / seconds),
            ("median ms".to_owned(), times.median),
            ("p99 ms".to_owned(), times.p99),
        ]);
        if tally.null_replies > 0 {
            figures.insert(NULLS.to_owned(), tally.null_replies as f64);
        }
        if self.addresses.len() > 1 {
            let fewest = tally.operations.into_iter().min().unwrap_or(0);
            figures.insert(SLOWEST_SHARE.to_owned(), 100.0 * fewest as f64 / operations);
        }
        Ok((operations, figures))
    }

    fn http(&self) -> anyhow::Result<compare_etcd::Store> {
        let cluster = self.cluster.as_ref().context("the store has no HTTP API")?;
        Ok(compare_etcd::Store::new(&self.name, Api::Http, &cluster.addresses()))
    }

    async fn send_http(
        &self,
        read_percent: u8,
        options: &Options,
    ) -> anyhow::Result<(f64, Figures)> {
        let plan = self.http()?.plan(options, read_percent, options.clients);
        // The CPU time would include the requests of a warm-up.
        let run = load::run(LoadPlan { warmup: Duration::ZERO, ..plan }, |_, _| ()).await?;
        ensure!(run.failure_count() + run.misses == 0, "requests failed, or found no value");
        let figures = Figures::from([
            (RATE.to_owned(), run.operations_per_s),
            ("median ms".to_owned(), run.latency.p50),
            ("p99 ms".to_owned(), run.latency.p99),
        ]);
        Ok((run.operations as f64, figures))
    }

    async fn run_jobs(&self, prefix: &str, context: &RunContext) -> anyhow::Result<(f64, Figures)> {
        let Options { duration, clients, settle_time_max, .. } = context.options;
        let line = format!("queues/bullmq_rate.js {prefix} {} {clients}", duration.as_millis());
        let app = App::start(context, &line, &self.addresses)?;
        let result = app.finish(duration + settle_time_max).await?;
        let [jobs, seconds]: [f64; 2] = serde_json::from_str(&result)?;
        Ok((jobs, Figures::from([(RATE.to_owned(), jobs / seconds)])))
    }

    /// Calls, runs and commits of all nodes, if the store has an executor.
    async fn counters(&self) -> Option<[u64; 3]> {
        let mut sums = [0; 3];
        for address in self.cluster.as_ref()?.addresses() {
            for (sum, name) in sums.iter_mut().zip(["calls", "call_runs", "call_commits"]) {
                *sum += metric(address, &format!("flotilla_{name}_total")).await.ok()?;
            }
        }
        Some(sums)
    }
}
