//! The same loads on builds of Flotilla and on other stores. All sync each write. The stores take
//! turns, because the speed of the machine varies. `compare-builds` has no other stores.
//!
//! `lasting` and `sizes` run these loads for minutes, and on more nodes.

mod figures;
mod generator;
mod http;
pub mod lasting;
mod loads;
pub mod sizes;
mod store;

use crate::cgroup::OwnCgroup;
use crate::options::{FLOTILLA, Options, RunContext};
use crate::progress::log;
use crate::report::Report;
use crate::servers::{self, OtherStore, wait_idle};
use anyhow::{Context, ensure};
use figures::{CPU, Figures, PER_COMMIT, RATE, RUNS_PER_CALL, SLOWEST_SHARE, medians};
use loads::{KVROCKS, LOADS, Load, PRIMARIES, REPLICATED, Work};
use std::collections::BTreeMap;
use store::Store;

const PUBLISH_TIMES_SET_MIN: f64 = 0.7;
const MULTI_CPU_TIMES_PLAIN_MAX: f64 = 1.1;

/// The medians of each store under one load.
type Results = BTreeMap<String, Figures>;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    check_options(options)?;
    ensure!(!options.stores.contains(&OtherStore::Etcd), "--stores etcd: use compare-etcd");
    let loads = options.select(LOADS, |load| load.name)?;
    // With cgroup v2, this must precede the first server. The quotas must outlive the servers.
    let cgroup = options.cpu_percent.map(|_| OwnCgroup::find_for_cpu()).transpose()?;
    let mut quotas = Vec::new();
    let mut stores = Vec::new();
    for other in &options.stores {
        report.figure(other.name(), servers::version(other.program())?);
        stores.push(Store::of_servers(other.name(), other.start(context).await?, context));
    }
    for (name, build) in context.builds()? {
        stores.push(Store::start(&name, 1, &build).await?);
    }
    if let (Some(cgroup), Some(percent)) = (&cgroup, options.cpu_percent) {
        for machine in stores.iter().flat_map(Store::machines) {
            quotas.push(cgroup.throttle(&machine, percent)?);
        }
    }

    let mut by_load = BTreeMap::new();
    for load in loads {
        match take_turns(&mut stores, load, options.rounds).await {
            Ok(results) => {
                compare(load, &results, report);
                check_counts(load, &results[FLOTILLA], options, report);
                by_load.insert(load.name, results);
            }
            Err(error) => report.faults.push(format!("{}: {error:#}", load.name)),
        }
    }
    compare_loads(&by_load, report);
    report.add_faults(stores.into_iter().flat_map(Store::stop).collect());
    Ok(())
}

fn check_options(options: &Options) -> anyhow::Result<()> {
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.keys > 0 && options.members > 0, "--keys and --members must be at least 1");
    Ok(())
}

/// Every other round has the reverse order.
async fn take_turns(stores: &mut [Store], load: &Load, rounds: usize) -> anyhow::Result<Results> {
    let processes = stores.iter().flat_map(Store::processes).collect();
    let mut turns = Vec::new();
    for store in stores.iter_mut().filter(|store| takes_part(store, load)) {
        store.prepare(&load.work).await.context(store.name.clone())?;
        store.warm_up(&load.work).await.context(store.name.clone())?;
        turns.push((store, Vec::new()));
    }
    for _ in 0..rounds {
        for (store, runs) in &mut turns {
            wait_idle(&processes).await;
            let figures = store.measure(&load.work).await.context(store.name.clone())?.figures;
            log(format!("{}, {}: {:.0} {RATE}", load.name, store.name, figures[RATE]));
            runs.push(figures);
        }
        turns.reverse();
    }
    Ok(turns.iter().map(|(store, runs)| (store.name.clone(), medians(runs))).collect())
}

fn takes_part(store: &Store, load: &Load) -> bool {
    match load.work {
        _ if store.name == PRIMARIES => load.work.spreads_over_keys(),
        Work::Commands(..) | Work::Alone(..) | Work::Pipelined(..) => true,
        Work::Http { .. } | Work::HttpToLeader { .. } => !store.clusters.is_empty(),
        // BullMQ does not wait for replicas.
        Work::Jobs(_) => store.name != KVROCKS && store.name != REPLICATED,
    }
}

fn target(load: &Load, store: &str) -> Option<f64> {
    load.targets.iter().find(|(name, _)| *name == store).map(|(_, ratio)| *ratio)
}

fn compare(load: &Load, results: &Results, report: &mut Report) {
    for (store, figures) in results {
        report.figure(format!("{}: {store}", load.name), figures);
        if store != FLOTILLA {
            let name = format!("{}: times {store}", load.name);
            let ratio = results[FLOTILLA][RATE] / figures[RATE];
            report.ratio(&name, ratio, target(load, store).unwrap_or(0.0)..);
            if let Some(ratio) = cpu_ratio(&results[FLOTILLA], figures) {
                report.figure(format!("{}: CPU, times {store}", load.name), ratio);
            }
        }
    }
}

fn compare_loads(by_load: &BTreeMap<&str, Results>, report: &mut Report) {
    if let (Some(publish), Some(set)) = (by_load.get("publish"), by_load.get("set")) {
        let ratio = publish[FLOTILLA][RATE] / set[FLOTILLA][RATE];
        report.ratio("publish: times set", ratio, PUBLISH_TIMES_SET_MIN..);
    }
    if let (Some(multi), Some(plain)) = (by_load.get("multi-hset"), by_load.get("hset")) {
        for (store, figures) in multi {
            let Some(ratio) = cpu_ratio(figures, &plain[store]) else { continue };
            let name = format!("multi-hset: CPU of {store}, times hset");
            let holds = store != FLOTILLA || ratio <= MULTI_CPU_TIMES_PLAIN_MAX;
            report.bar(holds, format!("{name}: {ratio}, expected {MULTI_CPU_TIMES_PLAIN_MAX}"));
            report.figure(name, ratio);
        }
    }
}

fn cpu_ratio(figures: &Figures, base: &Figures) -> Option<f64> {
    Some((100.0 * figures.get(CPU)? / base.get(CPU)?).round() / 100.0)
}

fn check_counts(load: &Load, figures: &Figures, options: &Options, report: &mut Report) {
    let one_key = (RUNS_PER_CALL, 0.0..=1.05);
    let bars = match load.name {
        "queue" if options.nodes == 3 => {
            vec![one_key, (PER_COMMIT, 16.0..=f64::INFINITY), (SLOWEST_SHARE, 20.0..=100.0)]
        }
        "queue" | "counter" | "lock" | "hset" => vec![one_key],
        "bullmq" if options.nodes <= 3 => vec![(RUNS_PER_CALL, 0.0..=1.5)],
        "bullmq" => vec![(RUNS_PER_CALL, 0.0..=4.0)],
        _ => Vec::new(),
    };
    for (name, bar) in bars {
        let holds = figures.get(name).is_some_and(|value| bar.contains(value));
        report.bar(holds, format!("{}: {name}: expected {bar:?}", load.name));
    }
}
