//! Long runs, which include merges of tables and the expiry of results. Each has a new cluster.
//!
//! A load on many keys is compared with short runs on few keys, on a cluster that is otherwise
//! empty. Beside large data, those would share the cores with merges, and the ratio would look
//! better than it is. Any other load is compared with its own first minute.

use super::figures::{Figures, MEDIAN_MS, Measurement, P99_MS, RATE, medians};
use super::loads::{Data, LOADS, Load, Work};
use super::store::Store;
use super::{check_options, take_turns};
use crate::options::RunContext;
use crate::plot::{self, Line};
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::servers::wait_idle;
use anyhow::{Context, ensure};
use std::collections::BTreeMap;

const DEFAULT_LOADS: &[&str] = &["put", "queue"];
const SHORT_KEYS: u64 = 10_000;
const SHORT_ROUNDS: usize = 3;
/// Runs of less than 90 s use their first two thirds instead.
const EARLY_SECONDS: usize = 60;

const EARLY_RATE: &str = "early op/s";
const KEPT: &str = "lasting rate, times the early rate";
const SLOWEST: &str = "slowest second, times the median";
const TAIL: &str = "p99, times the median";
const KEPT_OF_SHORT_RUNS_MIN: f64 = 0.85;
const KEPT_OF_FIRST_MINUTE_MIN: f64 = 0.8;
const SLOWEST_MIN: f64 = 0.5;
const TAIL_MAX: f64 = 4.0;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    check_options(options)?;
    ensure!(options.duration.as_secs() >= 2, "--duration must be at least 2s");
    let loads = options.select_or(DEFAULT_LOADS, LOADS, |load| load.name)?;
    let has_jobs = loads.iter().any(|load| matches!(load.work, Work::Jobs(_)));
    ensure!(!has_jobs, "BullMQ reports no rate for each second: choose another load");
    let builds = context.builds()?;
    let mut charts = Vec::new();
    for load in loads {
        let early = if has_many_keys(load) { "on an empty cluster" } else { "at the start" };
        let title = format!("{}: operations per second (dashed: {early})", load.name);
        match compare(load, &builds, options.rounds, report).await {
            Ok(lines) => charts.push((title, lines)),
            Err(error) => report.faults.push(format!("{}: {error:#}", load.name)),
        }
    }
    if let Some(file) = &options.plot {
        let written = std::fs::write(file, plot::lines(&charts)).map_err(anyhow::Error::from);
        report.case("plot", written.map(|()| file.display().to_string()));
    }
    Ok(())
}

fn has_many_keys(load: &Load) -> bool {
    matches!(load.work.data(), Data::Each(_))
}

/// Returns a line for each run. Every other round has the reverse order.
async fn compare(
    load: &Load,
    builds: &[(String, RunContext)],
    rounds: usize,
    report: &mut Report,
) -> anyhow::Result<Vec<Line>> {
    let mut turns: Vec<_> = builds.iter().collect();
    let mut runs: BTreeMap<&str, Vec<Figures>> = BTreeMap::new();
    let mut lines = Vec::new();
    for round in 1..=rounds {
        for (name, build) in &turns {
            let context = build.subdirectory(&format!("{}-{round}", load.name))?;
            let run = measure(name, load, &context, report).await.context(name.clone())?;
            log(format!("{}, {name}: each second: {:.0?}", load.name, run.by_second));
            let reference = run.figures[EARLY_RATE];
            lines.push(Line { name: name.clone(), values: run.by_second, reference });
            runs.entry(name).or_default().push(run.figures);
        }
        turns.reverse();
    }
    let kept_min =
        if has_many_keys(load) { KEPT_OF_SHORT_RUNS_MIN } else { KEPT_OF_FIRST_MINUTE_MIN };
    for (build, runs) in runs {
        let mut figures = medians(&runs);
        let mut part = Report::default();
        for (name, bar) in
            [(KEPT, kept_min..=f64::INFINITY), (SLOWEST, SLOWEST_MIN..=1.0), (TAIL, 1.0..=TAIL_MAX)]
        {
            let ratio = figures.remove(name).expect("each run has all ratios");
            part.ratio(&format!("{}: {name}", load.name), ratio, bar);
        }
        part.figure(load.name, figures);
        report.add_build(build, part);
    }
    Ok(lines)
}

async fn measure(
    name: &str,
    load: &Load,
    context: &RunContext,
    report: &mut Report,
) -> anyhow::Result<Measurement> {
    let mut short_rate = None;
    if has_many_keys(load) {
        let mut short = context.subdirectory("short")?;
        short.options.keys = SHORT_KEYS.min(context.options.keys);
        short.options.duration = context.options.short_duration;
        let mut store = Store::start(name, 1, &short).await?;
        let results = take_turns(std::slice::from_mut(&mut store), load, SHORT_ROUNDS).await?;
        short_rate = Some(results[name][RATE]);
        report.add_faults(store.stop());
    }
    let mut store = Store::start(name, 1, context).await?;
    store.prepare(&load.work).await?;
    wait_idle(&store.processes()).await;
    log(format!("{}, {name}: the long run starts", load.name));
    let mut run = store.measure(&load.work).await?;
    report.add_faults(store.stop());
    run.figures.extend(steadiness(&run.by_second, short_rate));
    run.figures.insert(TAIL.to_owned(), run.figures[P99_MS] / run.figures[MEDIAN_MS]);
    Ok(run)
}

fn steadiness(by_second: &[f64], short_rate: Option<f64>) -> Figures {
    let mean = |rates: &[f64]| rates.iter().sum::<f64>() / rates.len() as f64;
    let (early_rate, lasting_rate) = match short_rate {
        Some(rate) => (rate, mean(by_second)),
        None => {
            let (early, late) = by_second.split_at(EARLY_SECONDS.min(2 * by_second.len() / 3));
            (mean(early), mean(late))
        }
    };
    let slowest = by_second.iter().copied().fold(f64::INFINITY, f64::min);
    Figures::from([
        (EARLY_RATE.to_owned(), early_rate),
        ("lasting op/s".to_owned(), lasting_rate),
        (KEPT.to_owned(), lasting_rate / early_rate),
        (SLOWEST.to_owned(), slowest / Summary::of(by_second.iter().copied()).median),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_compared_with_short_runs_or_with_the_first_minute() {
        let rates = [vec![100.0; 60], vec![10.0, 90.0], vec![50.0; 38]].concat();
        assert_eq!(steadiness(&rates, Some(200.0))[KEPT], 0.4);
        assert_eq!(steadiness(&rates, None)[KEPT], 0.5);
        assert_eq!(steadiness(&rates, None)[SLOWEST], 0.1);
        assert_eq!(steadiness(&[4.0, 1.0], None)[KEPT], 0.25);
    }
}
