//! The rate and p99 of puts with and without a continuous backup, and the lag of a standby.
//!
//! The backup has its default interval, so a measurement of 11 s includes a point. All processes
//! share this machine. The generator repeats one value, which is cheap to compress.

use super::{Archive, delete_cluster, start_cluster};
use crate::options::RunContext;
use crate::progress::log;
use crate::report::{Report, Summary};
use crate::scenario::compare_etcd::{Api, Store};
use anyhow::{Context, ensure};
use flotilla_load::{LoadPlan, LoadReport};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::follower::{Follower, now_ms};
use flotilla_local_cluster::operator::POLL_INTERVAL;
use std::fs;
use std::time::Duration;

const SHARDS: [u32; 2] = [6, 96];
const RATE_RATIO_MIN: f64 = 0.85;
const P99_RATIO_MAX: f64 = 1.5;
/// It includes a second between points, and a second between the polls of the standby.
const LAG_S_MAX: f64 = 5.0;

struct Subject {
    name: String,
    context: RunContext,
    cluster: Cluster,
    archive: Archive,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    for shards in options.shards.map_or(SHARDS.to_vec(), |shards| vec![shards]) {
        let name = format!("{shards} shards");
        let mut context = context.subdirectory(&name)?;
        context.options.shards = Some(shards);
        let cluster = start_cluster(&context, "primary").await?;
        cluster.operator().wait_balanced(cluster.size(), options.settle_time_max).await?;
        let subject = Subject { name, archive: Archive::new(&context), context, cluster };
        measure(LoadPlan { duration: options.duration / 3, ..subject.plan() }).await?;
        let highest_rate = subject.compare(report).await?;
        subject.feed_standby(highest_rate / 2.0, report).await?;
        delete_cluster(subject.cluster)?;
    }
    Ok(())
}

impl Subject {
    fn plan(&self) -> LoadPlan {
        let options = &self.context.options;
        let store = Store::new(&self.name, Api::Http, &self.cluster.addresses());
        LoadPlan { warmup: Duration::ZERO, ..store.plan(options, 0, options.clients) }
    }

    /// Returns the highest rate without a backup.
    async fn compare(&self, report: &mut Report) -> anyhow::Result<f64> {
        let name = &self.name;
        let mut without = Vec::new();
        let mut with = Vec::new();
        // Each goes first in every other round.
        for turn in 0..2 * self.context.options.rounds {
            log(format!("{name}: measurement {}", turn + 1));
            match turn % 4 {
                0 | 3 => without.push(measure(self.plan()).await?),
                _ => with.push(self.measure_with_backup(report).await?),
            }
        }
        let mut ratio = |label: &str, figure: fn(&LoadReport) -> f64| {
            let [without, with] = [("without", &without), ("with", &with)].map(|(kind, runs)| {
                let values = runs.iter().map(|run| (figure(run) * 100.0).round() / 100.0);
                let values = Vec::from_iter(values);
                report.figure(format!("{name}, {kind} a backup, {label}"), &values);
                Summary::of(values).median
            });
            with / without
        };
        let rate = ratio("puts/s", |run| run.operations_per_s);
        let p99 = ratio("p99, ms", |run| run.latency.p99);
        ratio("slowest put, ms", |run| run.latency.max);
        report.ratio(&format!("{name}, ratio of the rates"), rate, RATE_RATIO_MIN..);
        report.ratio(&format!("{name}, ratio of p99"), p99, ..=P99_RATIO_MAX);
        Ok(without.iter().map(|run| run.operations_per_s).fold(0.0, f64::max))
    }

    async fn measure_with_backup(&self, report: &mut Report) -> anyhow::Result<LoadReport> {
        let mut backup = self.archive.start_backup(&self.cluster, "")?;
        backup.catch_up(self.context.options.settle_time_max).await?;
        let measured = measure(self.plan()).await?;
        // A backup that falls behind would look cheap.
        let has_kept_up = backup.points()?.len() > 1;
        report.bar(has_kept_up, format!("{}: no point was stored under load", self.name));
        backup.stop().await?;
        fs::remove_dir_all(&self.archive.directory)?;
        Ok(measured)
    }

    async fn feed_standby(&self, rate: f64, report: &mut Report) -> anyhow::Result<()> {
        let name = format!("{}, standby", self.name);
        let options = &self.context.options;
        log(&name);
        let standby = start_cluster(&self.context, "standby").await?;
        let mut backup = self.archive.start_backup(&self.cluster, "--interval 1s")?;
        let mut loader = self.archive.start_standby(&standby)?;
        loader.catch_up(options.settle_time_max).await?;

        let plan =
            LoadPlan { rate_per_s: Some(rate), duration: 2 * options.duration, ..self.plan() };
        let mut lags_s = Vec::new();
        let measured = tokio::select! {
            measured = measure(plan) => measured?,
            Err(error) = note_lags(&loader, &mut lags_s) => return Err(error),
        };
        report.figure(format!("{name}, puts/s"), measured.operations_per_s.round());
        let share = measured.operations_per_s / rate;
        report.ratio(&format!("{name}, share of the planned rate"), share, 0.95..);
        report.ratio(&format!("{name}, largest lag, s"), Summary::of(lags_s).worst, ..=LAG_S_MAX);

        backup.stop().await?;
        self.archive.promote(&standby, &mut loader).await?;
        fs::remove_dir_all(&self.archive.directory)?;
        delete_cluster(standby)
    }
}

async fn measure(plan: LoadPlan) -> anyhow::Result<LoadReport> {
    let report = flotilla_load::run(plan, &|_, _| ()).await?;
    ensure!(report.failures.is_empty(), "puts failed, by status: {:?}", report.failures);
    Ok(report)
}

async fn note_lags(loader: &Follower, lags_s: &mut Vec<f64>) -> anyhow::Result<()> {
    loop {
        let point = loader.points()?.pop().context("the standby has no point")?;
        lags_s.push(now_ms().saturating_sub(point) as f64 / 1e3);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
