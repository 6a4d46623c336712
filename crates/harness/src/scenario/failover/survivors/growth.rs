//! A compact cluster grows and shrinks, and one of the previous release becomes compact. The
//! clients of `failover` and transfers run throughout, and must get no error.

use super::check_clients;
use super::client::{Client, Shared};
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::Report;
use crate::scenario::failover::soak::impatient;
use crate::workload::ballast;
use crate::workload::tellers::Tellers;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_local_cluster::polling::wait_for;
use flotilla_protocol::status::ClusterStatus;
use flotilla_types::Rng;
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

const NODES: usize = 3;
/// The clients use so many hash tags, however many shards there are.
const TAGS: usize = 6;

struct Run<'a> {
    options: &'a Options,
    cluster: Cluster,
    shared: Rc<Shared>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut specs = redis_specs(&context.directory, NODES)?;
    if options.previous.is_none() {
        specs[0].flags.push("--shards=1".into());
    }
    let first_binary = options.previous.as_ref().unwrap_or(&context.binary);
    let cluster = Cluster::start(first_binary, specs).await?;
    let shared = Rc::new(Shared {
        tags: (0..TAGS).map(|tag| format!("{{{tag}}}")).collect(),
        http_addresses: cluster.addresses(),
        redis_addresses: cluster.redis_addresses(),
        steps: vec![Cell::new(0); options.clients],
        ..Shared::default()
    });
    let mut clients = JoinSet::new();
    for number in 0..options.clients {
        clients.spawn_local(Client::new(number, Rc::clone(&shared)).run(options.think_time));
    }
    let rng = &mut Rng::new(options.seed);
    let tellers = Tellers::start(options.tellers, &cluster, options.history_timeout, rng);

    let mut run = Run { options, cluster, shared: Rc::clone(&shared) };
    let stages = async {
        let result = match &options.previous {
            Some(previous) => run.upgrade(previous, &context.binary, report).await,
            None => run.grow_and_shrink(report).await,
        };
        shared.is_over.set(true);
        result
    };
    let leaving = impatient::run_without_faults(&shared.redis_addresses, &shared.is_over);
    let (stages, leaving, closing) =
        tokio::join!(stages, leaving, send_and_close(&shared, options));
    report.case("stages", stages);
    report.case("impatient clients", leaving);
    report.case("clients that send and close", closing);
    clients.join_all().await;
    tellers.stop(shared.http_addresses[0], report).await;
    check_clients(&shared, report).await;
    report.add_faults(run.cluster.stop());
    Ok(())
}

/// Each connection counts once, and closes its side at once. No count may be lost.
async fn send_and_close(shared: &Shared, options: &Options) -> anyhow::Result<String> {
    let mut count = 0;
    while !shared.is_over.get() {
        count += 1;
        let node = shared.node_of(count);
        shared.pipeline_node.set(Some(node));
        let mut stream = TcpStream::connect(shared.redis_addresses[node]).await?;
        stream.write_all(b"INCR closed\r\n").await?;
        stream.shutdown().await?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await?;
        shared.pipeline_node.set(None);
        ensure!(reply == format!(":{count}\r\n"), "count {count} got {reply:?}");
        sleep(options.pause / 100).await;
    }
    Ok(format!("{count} writes"))
}

impl Run<'_> {
    async fn grow_and_shrink(&mut self, report: &mut Report) -> anyhow::Result<String> {
        let Options { ballast_keys, ballast_value_bytes, settle_time_max, .. } = *self.options;
        self.measure("one shard", |view| view.compact && view.shards.len() == 1, report).await?;
        if ballast_keys > 0 {
            ballast::write(&self.cluster, ballast_keys, ballast_value_bytes, report).await?;
            let has_split = |view: &ClusterStatus| view.compact && view.shards.len() > 1;
            self.measure("split for size", has_split, report).await?;
        }
        let directory = self.cluster.directory().to_owned();
        for (stage, nodes) in [("four nodes", NODES + 1), ("five nodes", NODES + 2)] {
            let mut spec = redis_specs(&directory, nodes)?.pop().context("no node")?;
            spec.join = vec![self.shared.http_addresses[0]];
            self.cluster.add(spec)?;
            self.cluster.wait_all_ready().await?;
            let has_spread = |view: &ClusterStatus| !view.compact && view.shards.len() >= nodes;
            // The fourth node may have come to replace another, so the cluster waits two minutes.
            let time_max = settle_time_max + Duration::from_secs(120);
            self.cluster.operator().wait_until(time_max, has_spread).await?;
            self.measure(stage, has_spread, report).await?;
        }
        for node in [NODES + 1, NODES] {
            let path = format!("/v1/cluster/nodes/{}", self.cluster.name(node));
            let mut operator = self.cluster.operator();
            operator.send_until("DELETE", &path, &[200], settle_time_max).await?;
            self.cluster.remove(node);
        }
        self.measure("three nodes again", |view| view.compact, report).await?;
        // The merges would otherwise begin after an hour.
        self.cluster.run(&["cluster", "set-shards", "1"]).await?;
        self.measure("merged", |view| view.compact && view.shards.len() <= 4, report).await?;
        if ballast_keys > 0 {
            ballast::verify(&self.cluster, ballast_keys, ballast_value_bytes).await?;
        }
        Ok("all reached".to_owned())
    }

    async fn upgrade(
        &mut self,
        previous: &Path,
        current: &Path,
        report: &mut Report,
    ) -> anyhow::Result<String> {
        let is_spread = |view: &ClusterStatus| !view.compact && view.shards.len() > 1;
        self.measure("the previous release", is_spread, report).await?;
        for (stage, binary) in [("upgraded", current), ("returned", previous), ("again", current)] {
            self.cluster.set_binary(binary.to_owned());
            for node in 0..NODES {
                self.leave(node).await?;
                // Waiting in `stop_cleanly` would block the clients.
                self.cluster.signal(node, libc::SIGTERM);
                let has_ended = async || self.cluster.has_ended(node);
                wait_for("the end of a node", self.options.settle_time_max, has_ended).await?;
                self.cluster.stop_cleanly(node);
                self.cluster.launch_missing().await?;
            }
            self.measure(stage, is_spread, report).await?;
        }
        self.cluster.run(&["cluster", "finish-upgrade"]).await?;
        self.measure("upgrade finished", is_spread, report).await?;
        self.cluster.run(&["cluster", "set-shards", "1"]).await?;
        self.measure("compact", |view| view.compact && view.shards.len() == 1, report).await?;
        self.cluster.run(&["cluster", "set-shards", "6"]).await?;
        self.measure("spread again", |view| view.shards.len() >= 6, report).await?;
        Ok("all reached".to_owned())
    }

    /// Waits until no client has a command at this node.
    async fn leave(&self, node: usize) -> anyhow::Result<()> {
        let Shared { steps, victim, pipeline_node, .. } = &*self.shared;
        victim.set(node);
        let before = Vec::from_iter(steps.iter().map(Cell::get));
        let have_left = async || {
            steps.iter().zip(&before).all(|(steps, before)| steps.get() > *before)
                && pipeline_node.get() != Some(node)
        };
        wait_for("progress of all clients", self.options.settle_time_max, have_left).await
    }

    /// Waits for a stage, and reports the rate of the clients in it.
    async fn measure(
        &self,
        stage: &str,
        is_reached: impl Fn(&ClusterStatus) -> bool,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let Options { settle_time_max, pause, .. } = *self.options;
        let began = Instant::now();
        let mut operator = self.cluster.operator();
        let reached = operator.wait_until(settle_time_max, is_reached).await;
        reached.with_context(|| format!("the stage {stage:?} was not reached"))?;
        let view = operator.wait_balanced(self.cluster.size(), settle_time_max).await?;
        let wait = began.elapsed();

        let count = || self.shared.steps.iter().map(Cell::get).sum::<usize>();
        let (before, began) = (count(), Instant::now());
        sleep(pause).await;
        let rate = (count() - before) as f64 / began.elapsed().as_secs_f64();
        let longest = self.shared.longest_pause.take().context("no command has finished")?.0;
        let result = format!(
            "{} shards after {wait:.0?}; {rate:.0} commands/s; longest pause {longest:.2?}",
            view.shards.len()
        );
        log(format!("{stage}: {result}"));
        report.figure(stage, result);
        Ok(())
    }
}
