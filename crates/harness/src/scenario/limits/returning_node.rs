//! Clients pipeline large writes while a node is away, and while it catches up. Every node must
//! stay within its container, because the cluster has no spare node then.

use super::nodes::LimitedNodes;
use super::record;
use crate::node_client::metric;
use crate::options::{Options, RunContext};
use crate::redis_client::RedisClient;
use crate::report::Report;
use anyhow::{Context, anyhow, ensure};
use flotilla_client::{Client, encode_command};
use flotilla_load::process_cpu::anonymous_bytes;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::{poll, wait_for};
use flotilla_types::Rng;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::sleep;

const PIPELINE_COMMANDS: usize = 32;
const RETRY_DELAY: Duration = Duration::from_millis(50);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const SNAPSHOTS: &str = "flotilla_snapshots_sent_total";
const LOG_READS: &str = "flotilla_log_read_bytes_total";

#[derive(Clone, Copy, PartialEq)]
enum Absence {
    Stopped,
    Frozen,
}

#[derive(Clone, Copy, PartialEq)]
enum CatchUp {
    /// The node misses more than the others keep in memory, but less than their logs keep.
    Log,
    Snapshot,
}

/// The rounds take turns.
const CASES: &[(&str, Absence, CatchUp)] = &[
    ("stopped-snapshot", Absence::Stopped, CatchUp::Snapshot),
    ("frozen-snapshot", Absence::Frozen, CatchUp::Snapshot),
    ("stopped-log", Absence::Stopped, CatchUp::Log),
    ("frozen-log", Absence::Frozen, CatchUp::Log),
];

struct Round<'a> {
    options: &'a Options,
    /// Values are parts of it, so they do not compress.
    noise: &'a [u8],
    away: usize,
    has_writers: Cell<bool>,
    written_bytes: Cell<u64>,
    /// The process of each node.
    processes: RefCell<Vec<u32>>,
    /// The largest anonymous memory of each node. The kernel cannot reclaim that memory.
    peaks_mib: RefCell<Vec<u64>>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.nodes >= 3 && options.keys > 0, "the run needs --keys, and 3 --nodes or more");
    let cases = options.select(CASES, |case| case.0)?;
    let mut rng = Rng::new(options.seed);
    let noise: Vec<u8> = (0..8 * options.value_bytes).map(|_| rng.next_u64() as u8).collect();
    let mut nodes = LimitedNodes::start(context, context.redis_specs()?).await?;
    let budget = metric(nodes.cluster.addresses()[0], "flotilla_memory_budget_bytes").await?;
    let budget_mib = budget >> 20;
    let mut largest_mib = 0;
    for (number, &&(name, absence, catch_up)) in (1..=options.rounds).zip(cases.iter().cycle()) {
        let round = Round {
            options,
            noise: &noise,
            away: number % options.nodes,
            has_writers: Cell::new(true),
            written_bytes: Cell::new(0),
            processes: RefCell::new(nodes.cluster.process_ids()),
            peaks_mib: RefCell::new(vec![0; options.nodes]),
        };
        let writers = (0..options.clients).map(|client| {
            let node = round.away + 1 + client % (options.nodes - 1);
            round.write(nodes.address(node), rng.fork())
        });
        let writers = join_all(writers);
        let absence = round.leave_and_return(&mut nodes.cluster, absence, catch_up, budget);
        let result = tokio::select! {
            result = absence => result,
            () = writers.then(|_| pending()) => unreachable!("it stays pending"),
            () = round.watch_memory() => Err(anyhow!("a node has ended")),
        };
        nodes.cluster.signal(round.away, libc::SIGCONT);
        let peaks_mib = round.peaks_mib.take();
        let peak_mib = peaks_mib.iter().copied().max().unwrap_or(0);
        largest_mib = largest_mib.max(peak_mib);
        let figures = format!("{peaks_mib:?} MiB, {} MiB written", round.written_bytes.get() >> 20);
        // This reports the nodes that have ended, and starts them again.
        let result = nodes.take_peak_mib().await.and(result).and_then(|way| {
            ensure!(peak_mib <= budget_mib * 5 / 4, "above 125 % of the budget");
            Ok(format!("{figures}, {way}"))
        });
        record(report, &format!("round {number}, {name}"), result.context(figures));
    }
    report.figure("budget, MiB", budget_mib);
    report.figure("largest anonymous memory of a node, MiB", largest_mib);
    report.add_faults(nodes.cluster.stop());
    Ok(())
}

impl Round<'_> {
    /// Returns how the node has caught up.
    async fn leave_and_return(
        &self,
        cluster: &mut Cluster,
        absence: Absence,
        catch_up: CatchUp,
        budget: u64,
    ) -> anyhow::Result<String> {
        let Round { options, away, .. } = *self;
        let helpers = cluster.addresses_without(away);
        let snapshots_before = sum(&helpers, SNAPSHOTS).await?;
        let read_before = sum(&helpers, LOG_READS).await?;
        match absence {
            Absence::Stopped => cluster.signal(away, libc::SIGTERM),
            Absence::Frozen => cluster.signal(away, libc::SIGSTOP),
        }
        // The logs keep at most as much as the budget.
        let missed = match catch_up {
            CatchUp::Log => self.wait_for_writes(budget / 3).await,
            CatchUp::Snapshot => {
                tokio::join!(self.wait_for_writes(2 * budget), sleep(options.pause)).0
            }
        };
        match absence {
            Absence::Stopped => {
                cluster.stop_cleanly(away);
                cluster.launch(away)?;
            }
            Absence::Frozen => cluster.signal(away, libc::SIGCONT),
        }
        self.processes.replace(cluster.process_ids());
        missed?;

        // A node that shares its machine may never catch up with writes at full speed.
        sleep(options.duration).await;
        self.has_writers.set(false);
        let spec = cluster.spec(away);
        let time_max = options.settle_time_max;
        let client = Client::new(vec![spec.endpoint()], REQUEST_TIME_MAX);
        let is_ready = async || Ok(client.get("/readyz").await?);
        poll(time_max, POLL_INTERVAL, is_ready).await.with_context(|| spec.output_tail())?;
        cluster.operator().wait_balanced(options.nodes, time_max).await?;
        let snapshots = sum(&helpers, SNAPSHOTS).await? - snapshots_before;
        let read_mib = (sum(&helpers, LOG_READS).await? - read_before) >> 20;
        let way = format!("{snapshots} snapshots, {read_mib} MiB from the log");
        let is_as_planned = if catch_up == CatchUp::Log { read_mib > 0 } else { snapshots > 0 };
        ensure!(is_as_planned, "the node caught up in another way: {way}");
        Ok(way)
    }

    async fn wait_for_writes(&self, bytes: u64) -> anyhow::Result<()> {
        let goal = self.written_bytes.get() + bytes;
        let is_written = async || self.written_bytes.get() >= goal;
        wait_for("writes without the node", self.options.settle_time_max, is_written).await
    }

    async fn write(&self, address: SocketAddr, mut rng: Rng) {
        let Options { keys, value_bytes, .. } = *self.options;
        let mut client = RedisClient::new(address);
        while self.has_writers.get() {
            let mut commands = Vec::new();
            for _ in 0..PIPELINE_COMMANDS {
                let start = rng.below((self.noise.len() - value_bytes) as u64) as usize;
                let value = &self.noise[start..][..rng.between(1, value_bytes as u64) as usize];
                let key = rng.below(keys).to_string();
                commands.push(encode_command(&[b"SET", key.as_bytes(), value]));
            }
            let Ok(replies) = client.raw_replies(&commands).await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            // An overloaded node may refuse some.
            let written = commands.iter().zip(replies).filter(|(_, reply)| reply == b"+OK\r\n");
            let bytes: usize = written.map(|(command, _)| command.len()).sum();
            self.written_bytes.set(self.written_bytes.get() + bytes as u64);
        }
    }

    /// Returns when a node has ended that should help the other.
    async fn watch_memory(&self) {
        loop {
            for (node, process) in self.processes.borrow().iter().enumerate() {
                let peak_mib = &mut self.peaks_mib.borrow_mut()[node];
                match anonymous_bytes(*process) {
                    Some(bytes) => *peak_mib = (*peak_mib).max(bytes >> 20),
                    None if node == self.away => {}
                    None => return,
                }
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

async fn sum(nodes: &[SocketAddr], name: &str) -> anyhow::Result<u64> {
    let mut sum = 0;
    for node in nodes {
        sum += metric(*node, name).await.with_context(|| format!("asking {node} for {name}"))?;
    }
    Ok(sum)
}
