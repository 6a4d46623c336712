//! Instructions per command in user space, summed over all nodes, as callgrind counts them.
//!
//! The nodes get their data at full speed, and then restart under callgrind.

use super::check_options;
use super::loads::{LOADS, Load};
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

const DEFAULT_LOADS: &[&str] = &["pipelined-set", "pipelined-get", "hset", "zadd"];
const INSTRUCTIONS_MAX: &[(&str, f64)] = &[("pipelined-get", 8_000.0), ("pipelined-set", 30_000.0)];
/// A warm-up takes this share of `--duration`. Callgrind translates the code meanwhile.
const WARM_UP_SHARE: f64 = 0.4;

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
            match profiled.measure(load).await {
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
        for load in loads {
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
            store.touch_keys(&load.work).await?;
        }
        let profiled = Profiled { store, dumps: 0 };
        profiled.control("instrumentation on")?;
        Ok(profiled)
    }

    /// The median of the rounds.
    async fn measure(&mut self, load: &Load) -> anyhow::Result<f64> {
        let options = self.store.context.options.clone();
        self.store.context.options.duration = options.duration.mul_f64(WARM_UP_SHARE);
        // Translating can stall a node for so long that requests fail.
        if let Err(error) = self.store.send(&load.work).await {
            log(format!("{}: during the warm-up: {error:#}", load.name));
        }
        self.store.context.options.duration = options.duration;
        let mut counts = Vec::new();
        for _ in 0..options.rounds {
            let mut operator = self.store.clusters[0].operator();
            operator.wait_balanced(options.nodes, options.settle_time_max).await?;
            self.control("zero")?;
            let operations = self.store.send(&load.work).await?.operations;
            let count = (self.dump(load)? as f64 / operations).round();
            log(format!("{}: {operations} commands of {count} instructions", load.name));
            counts.push(count);
        }
        Ok(Summary::of(counts).median)
    }

    /// Writes the profiles, and returns their instructions.
    fn dump(&mut self, load: &Load) -> anyhow::Result<u64> {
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
                let name = format!("{build}.{}.{}.callgrind", load.name, cluster.name(node));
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
