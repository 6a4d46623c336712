//! Scripts, collections and streams on a cluster, one Kvrocks and one Valkey. All sync each write.
//! The stores take turns, because the speed of the machine varies. `compare-builds` runs the same
//! loads on builds of Flotilla alone.

mod generator;
mod loads;
mod store;

use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::servers::{self, Servers, wait_idle};
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use loads::{KVROCKS, LOADS, Load, PREVIOUS, VALKEY, Work};
use std::collections::BTreeMap;
use std::path::Path;
use store::{CPU, Figures, NULLS, PER_COMMIT, RATE, RUNS_PER_CALL, SLOWEST_SHARE, Store};

const FLOTILLA: &str = "Flotilla";
const PUBLISH_TIMES_SET_MIN: f64 = 0.7;
const MULTI_CPU_TIMES_PLAIN_MAX: f64 = 1.1;

/// The medians of each store under one load.
type Results = BTreeMap<String, Figures>;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    for program in ["kvrocks", "valkey-server"] {
        report.figure(program, servers::version(program)?);
    }
    let kvrocks = Servers::kvrocks(&context.directory).await?;
    let valkey = Servers::redis("valkey-server", &context.directory).await?;
    let others = vec![
        Store::new(KVROCKS, kvrocks.addresses.clone(), options),
        Store::new(VALKEY, valkey.addresses.clone(), options),
    ];
    measure(others, context, report).await
}

pub async fn run_builds(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    measure(Vec::new(), context, report).await
}

/// Compares this build with `others`, and with the builds that the options name.
async fn measure(
    others: Vec<Store>,
    context: &RunContext,
    report: &mut Report,
) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.keys > 0 && options.members > 0, "--keys and --members must be at least 1");
    let loads = options.select(LOADS, |load| load.name)?;
    let mut stores = vec![start_cluster(FLOTILLA, &context.binary, context).await?];
    stores.extend(others);
    if let Some(binary) = &options.previous {
        stores.push(start_cluster(PREVIOUS, binary, context).await?);
    }
    for binary in &options.other {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        stores.push(start_cluster(&name, binary, context).await?);
    }

    let mut by_load = BTreeMap::new();
    for load in loads {
        match take_turns(&mut stores, load, context).await {
            Ok(results) => {
                compare(load, &results, report);
                check_counts(load, &results[FLOTILLA], options, report);
                by_load.insert(load.name, results);
            }
            Err(error) => report.faults.push(format!("{}: {error:#}", load.name)),
        }
    }
    compare_loads(&by_load, report);
    for mut cluster in stores.into_iter().filter_map(|store| store.cluster) {
        report.add_faults(cluster.stop());
    }
    Ok(())
}

async fn start_cluster(name: &str, binary: &Path, context: &RunContext) -> anyhow::Result<Store> {
    let options = &context.options;
    let own = RunContext { directory: context.directory.join(name), ..context.clone() };
    std::fs::create_dir(&own.directory)?;
    let cluster = Cluster::start(binary, own.redis_specs()?).await?;
    cluster.operator().wait_balanced(options.nodes, options.settle_time_max).await?;
    let mut store = Store::new(name, cluster.redis_addresses(), options);
    store.cluster = Some(cluster);
    Ok(store)
}

/// Every other round has the reverse order.
async fn take_turns(
    stores: &mut [Store],
    load: &Load,
    context: &RunContext,
) -> anyhow::Result<Results> {
    let processes = stores.iter().flat_map(|store| store.processes.clone()).collect();
    let mut turns = Vec::new();
    for store in stores.iter_mut().filter(|store| takes_part(store, load)) {
        store.prepare(&load.work, &context.options).await.context(store.name.clone())?;
        turns.push((store, Vec::new()));
    }
    for _ in 0..context.options.rounds {
        for (store, runs) in &mut turns {
            wait_idle(&processes).await;
            let figures = store.measure(&load.work, context).await.context(store.name.clone())?;
            log(format!("{}, {}: {:.0} {RATE}", load.name, store.name, figures[RATE]));
            runs.push(figures);
        }
        turns.reverse();
    }
    Ok(turns.iter().map(|(store, runs)| (store.name.clone(), medians(runs))).collect())
}

fn takes_part(store: &Store, load: &Load) -> bool {
    match load.work {
        Work::Commands(..) => true,
        Work::Http { .. } => store.cluster.is_some(),
        Work::Jobs(_) => store.name != KVROCKS,
    }
}

fn target(load: &Load, store: &str) -> Option<f64> {
    load.targets.iter().find(|(name, _)| *name == store).map(|(_, ratio)| *ratio)
}

fn medians(runs: &[Figures]) -> Figures {
    let median = |name| Summary::of(runs.iter().filter_map(|run| run.get(name).copied())).median;
    runs.iter().flat_map(Figures::keys).map(|name| (name.clone(), median(name))).collect()
}

fn compare(load: &Load, results: &Results, report: &mut Report) {
    for (store, figures) in results {
        report.figure(format!("{}: {store}", load.name), figures);
        if store != FLOTILLA {
            let name = format!("{}: times {store}", load.name);
            let ratio = results[FLOTILLA][RATE] / figures[RATE];
            report_ratio(&name, ratio, target(load, store).unwrap_or(0.0), report);
            if let Some(ratio) = cpu_ratio(&results[FLOTILLA], figures) {
                report.figure(format!("{}: CPU, times {store}", load.name), ratio);
            }
        }
    }
}

fn compare_loads(by_load: &BTreeMap<&str, Results>, report: &mut Report) {
    if let (Some(publish), Some(set)) = (by_load.get("publish"), by_load.get("set")) {
        let ratio = publish[FLOTILLA][RATE] / set[FLOTILLA][RATE];
        report_ratio("publish: times set", ratio, PUBLISH_TIMES_SET_MIN, report);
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

fn report_ratio(name: &str, ratio: f64, target: f64, report: &mut Report) {
    report.figure(name, (ratio * 100.0).round() / 100.0);
    report.bar(ratio >= target, format!("{name}: {ratio:.2}, expected {target}"));
}

fn check_counts(load: &Load, figures: &Figures, options: &Options, report: &mut Report) {
    report.require(!figures.contains_key(NULLS), format!("{}: data was not found", load.name));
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
