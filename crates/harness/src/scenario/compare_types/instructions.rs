//! Instructions per command in user space, summed over all nodes, as callgrind counts them.
//!
//! The nodes get the large sorted set at full speed, and then restart under callgrind. Other data
//! is written after the restart, so it is in memory as in the runs that measure rates.

use super::check_options;
use super::loads::{Data, LOADS, Load};
use super::store::Store;
use crate::options::RunContext;
use crate::programs;
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::servers;
use anyhow::Context;
use flotilla_local_cluster::cluster::{Cluster, flags};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const DEFAULT_LOADS: &[&str] = &["pipelined-set", "pipelined-get", "hset", "zadd"];
const INSTRUCTIONS_MAX: &[(&str, f64)] = &[("pipelined-get", 8_000.0), ("pipelined-set", 30_000.0)];
/// A warm-up takes this share of `--duration`. Callgrind translates the code meanwhile.
const WARM_UP_SHARE: f64 = 0.4;
const IDLE_SHARE: f64 = 0.2;
const BALANCE_TIME_MAX: Duration = Duration::from_secs(15);

/// A store whose nodes run under callgrind.
struct Profiled {
    store: Store,
    /// Callgrind numbers the profiles of a process from 1.
    dumps: usize,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    check_options(options)?;
    let loads = options.select_or(DEFAULT_LOADS, LOADS, |load| load.name)?;
    report.figure("valgrind", servers::version("valgrind")?);
    if let Some(directory) = &options.profiles {
        fs::create_dir_all(directory)
            .with_context(|| format!("creating {}", directory.display()))?;
    }
    for (name, build) in context.builds()? {
        let mut profiled = Profiled::start(&name, &loads, &build).await?;
        let mut part = Report::default();
        for load in &loads {
            let target = INSTRUCTIONS_MAX.iter().find(|(name, _)| *name == load.name);
            let most = target.map_or(f64::INFINITY, |(_, most)| *most);
            match profiled.measure(load, &mut part).await {
                Ok(count) => part.ratio(&format!("{}: instructions", load.name), count, ..=most),
                Err(error) => part.faults.push(format!("{}: {error:#}", load.name)),
            }
        }
        // An orderly stop can exceed its time limit under callgrind.
        profiled.store.clusters[0].kill(&(0..options.nodes).collect::<Vec<_>>());
        part.add_faults(profiled.store.stop());
        report.add_build(&name, part);
    }
    Ok(())
}

impl Profiled {
    async fn start(name: &str, loads: &[&Load], context: &RunContext) -> anyhow::Result<Profiled> {
        let mut store = Store::start(name, 1, context).await?;
        for load in loads.iter().filter(|load| load.work.data() == Data::Ranking) {
            store.prepare(&load.work).await?;
        }
        servers::wait_idle(&store.processes()).await;
        log(format!("{name}: restarting under callgrind"));
        let cluster = &mut store.clusters[0];
        cluster.stop();
        for node in 0..cluster.size() {
            let output = format!("--callgrind-out-file={}", profile_path(cluster, node).display());
            let pipes = pipes_flag(cluster);
            let spec = cluster.spec_mut(node);
            spec.wrapper = flags(&["valgrind", "--tool=callgrind", &output, &pipes]);
            // Only one thread runs at a time, and the loop must get its turn.
            spec.wrapper.extend(flags(&["--fair-sched=yes", "--instr-atstart=no"]));
            // The scrub works by the clock, so its share would grow with the slowdown.
            spec.flags.extend(flags(&["--scrub-bytes-per-second", "0"]));
        }
        cluster.launch_missing().await?;
        for load in loads {
            store.prepare(&load.work).await?;
            store.touch_keys(&load.work).await?;
        }
        let profiled = Profiled { store, dumps: 0 };
        profiled.control("instrumentation on")?;
        Ok(profiled)
    }

    /// The median of the rounds.
    async fn measure(&mut self, load: &Load, report: &mut Report) -> anyhow::Result<f64> {
        let options = self.store.context.options.clone();
        self.store.context.options.duration = options.duration.mul_f64(WARM_UP_SHARE);
        // Translating can stall a node for so long that requests fail.
        if let Err(error) = self.store.send(&load.work).await {
            log(format!("{}: during the warm-up: {error:#}", load.name));
        }
        self.store.context.options.duration = options.duration;
        let mut counts = Vec::new();
        let mut seconds_each = Vec::new();
        for _ in 0..options.rounds {
            let cluster = &self.store.clusters[0];
            // A node that stalls gives up its leaderships, which changes the size of batches.
            let balanced = cluster.operator().wait_balanced(options.nodes, BALANCE_TIME_MAX).await;
            report.bar(balanced.is_ok(), format!("{}: the leaders were not balanced", load.name));
            let status = cluster.wait_settled().await?;
            let leaders: Vec<_> = status.members().map(|node| node.leaders).collect();
            log(format!("{}: leaders on each node: {leaders:?}", load.name));
            self.control("zero")?;
            let began = Instant::now();
            let operations = self.store.send(&load.work).await?.operations;
            seconds_each.push(began.elapsed().as_secs_f64() / operations);
            let count = (self.dump(load.name)? as f64 / operations).round();
            log(format!("{}: {operations} commands of {count} instructions", load.name));
            counts.push(count);
        }
        let idle_rate = self.idle_rate().await?;
        let idle = Summary::of(seconds_each.iter().map(|seconds| (seconds * idle_rate).round()));
        report
            .figure(format!("{}: instructions of idle nodes in that time", load.name), idle.median);
        Ok(Summary::of(counts).median)
    }

    /// The instructions per second without clients, which are mostly those of timers.
    async fn idle_rate(&mut self) -> anyhow::Result<f64> {
        let time = self.store.context.options.duration.mul_f64(IDLE_SHARE);
        self.control("zero")?;
        let began = Instant::now();
        tokio::time::sleep(time).await;
        Ok(self.dump("idle")? as f64 / began.elapsed().as_secs_f64())
    }

    /// Writes the profiles, and returns their instructions.
    fn dump(&mut self, load: &str) -> anyhow::Result<u64> {
        self.control("dump")?;
        self.dumps += 1;
        let cluster = &self.store.clusters[0];
        let mut sum = 0;
        for node in 0..cluster.size() {
            let path = format!("{}.{}", profile_path(cluster, node).display(), self.dumps);
            let profile = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
            let total = profile.lines().rev().find_map(|line| line.strip_prefix("totals:"));
            sum += total.with_context(|| format!("{path} has no total"))?.trim().parse::<u64>()?;
            if let Some(directory) = &self.store.context.options.profiles {
                let build = self.store.name.replace(' ', "-");
                let name = format!("{build}.{load}.{}.callgrind", cluster.name(node));
                fs::write(directory.join(name), profile)?;
            }
        }
        Ok(sum)
    }

    /// Returns when callgrind has run the command in each node.
    fn control(&self, command: &str) -> anyhow::Result<()> {
        let cluster = &self.store.clusters[0];
        for process in cluster.process_ids() {
            programs::run("vgdb", &[&pipes_flag(cluster), &format!("--pid={process}"), command])?;
        }
        Ok(())
    }
}

fn profile_path(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.spec(node).output.with_extension("callgrind")
}

/// Killed processes leave their pipes behind, so these belong in the directory of the run.
fn pipes_flag(cluster: &Cluster) -> String {
    format!("--vgdb-prefix={}", cluster.directory().join("vgdb").display())
}
