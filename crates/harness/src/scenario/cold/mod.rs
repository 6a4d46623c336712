//! One node with default settings and more data than memory, on a slow disk. The kernel must never
//! kill it. With `--kvrocks` or `--previous`, the stores take turns under the same conditions.

mod kvrocks;
mod subject;

use crate::cgroup::OwnCgroup;
use crate::options::{FLOTILLA, Options, PREVIOUS, RunContext};
use crate::report::Report;
use crate::workload::document_clients::{DocumentClients, Operation};
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_local_cluster::operator::split_path;
use flotilla_local_cluster::{flotilla_command, spawn_bound};
use kvrocks::Kvrocks;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use subject::{COLD_MS, GETS, HOT_MS, PUTS, READS_PER_GET, Subject, TABLES};

const TIMES_PREVIOUS_MIN: f64 = 0.97;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    let parent = OwnCgroup::find()?;
    let (mut own, mut cluster) = start_node(FLOTILLA, &context.binary, context, &parent).await?;
    let mut previous = match &options.previous {
        Some(binary) => Some(start_node("previous", binary, context, &parent).await?),
        None => None,
    };
    let mut kvrocks = match &options.kvrocks {
        Some(binary) => Some(Kvrocks::start(binary, context, &parent).await?),
        None => None,
    };

    let other = kvrocks.as_mut().map(|kvrocks| &mut kvrocks.subject);
    let mut builds = vec![&mut own];
    builds.extend(previous.as_mut().map(|(subject, _)| subject));
    let mut result = measure_rates(builds, other, options).await;
    if result.is_ok() && !options.rates_only {
        result = run_long_operations(&mut own, &mut cluster, options).await;
    }

    own.report(report)?;
    if result.is_ok() {
        report.require(own.median(READS_PER_GET) > 0.1, "few gets read the disk: raise --data-mib");
    }
    if let Some(kvrocks) = &kvrocks {
        kvrocks.subject.report(report)?;
        if result.is_ok() {
            compare(&own, &kvrocks.subject, report);
        }
    }
    if let Some((previous, cluster)) = &mut previous {
        previous.report(report)?;
        if result.is_ok() {
            for rate in [GETS, PUTS] {
                let ratio = own.median(rate) / previous.median(rate);
                report.ratio(&format!("{rate}, times {PREVIOUS}"), ratio, TIMES_PREVIOUS_MIN..);
            }
        }
        report.add_faults(cluster.stop());
    }
    report.case("all steps", result.map(|()| "finished".to_owned()));
    report.add_faults(cluster.stop());
    Ok(())
}

async fn start_node(
    name: &'static str,
    binary: &Path,
    context: &RunContext,
    parent: &OwnCgroup,
) -> anyhow::Result<(Subject, Cluster)> {
    let mut spec = redis_specs(&context.directory, 1)?.remove(0);
    let mut subject = Subject::new(name, context, parent, spec.resp.context("no Redis address")?)?;
    spec.data_dir = subject.disk.path().join("data");
    spec.output = context.directory.join(format!("{name}.output"));
    spec.wrapper = subject.cgroup.wrapper();
    context.options.set_threads(&mut spec);
    let cluster = Cluster::start(binary, vec![spec]).await?;
    subject.watch_process(cluster.process_ids()[0]);
    Ok((subject, cluster))
}

async fn measure_rates(
    mut subjects: Vec<&mut Subject>,
    other: Option<&mut Subject>,
    options: &Options,
) -> anyhow::Result<()> {
    for build in &mut subjects {
        build.load("*/tables/*", DocumentClients::load).await?;
    }
    if let Some(other) = other {
        other.load("*.sst", DocumentClients::load_with_mset).await?;
        subjects.push(other);
    }
    for subject in &subjects {
        subject.warm_up().await?;
    }
    for operation in [Operation::Get, Operation::Put] {
        for _ in 0..options.rounds {
            for subject in &mut subjects {
                subject.measure(operation).await?;
            }
        }
    }
    Ok(())
}

async fn run_long_operations(
    own: &mut Subject,
    cluster: &mut Cluster,
    options: &Options,
) -> anyhow::Result<()> {
    own.step("backup", count_lines(cluster, &["backup", "--bytes-per-second=1GiB", "-"])).await?;
    own.step("split", split(cluster, options.settle_time_max)).await?;
    // The start must fit into the limit too. The scan then shows that no key was lost.
    cluster.kill(&[0]);
    cluster.launch(0)?;
    own.watch_process(cluster.process_ids()[0]);
    own.step("restart", cluster.wait_ready(0)).await?;
    let (found, _) = own.step("scan", count_lines(cluster, &["scan"])).await?;
    ensure!(found == own.keys, "the scan found {found} of {} keys", own.keys);
    Ok(())
}

async fn split(cluster: &mut Cluster, time_max: Duration) -> anyhow::Result<()> {
    let mut operator = cluster.operator();
    let before = operator.view().await?;
    let largest = before.shards.iter().max_by_key(|shard| shard.bytes).context("no shards")?;
    operator.send_until("POST", &split_path(largest), &[202], time_max).await?;
    for _ in 0..time_max.as_secs() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        ensure!(!cluster.has_ended(0), "the node has ended");
        if let Ok(view) = operator.view().await
            && view.shards_total > before.shards_total
            && view.is_settled()
        {
            return Ok(());
        }
    }
    anyhow::bail!("the split does not end")
}

/// Runs a command of `flotilla` whose output is too large to keep.
async fn count_lines(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<u64> {
    let mut command = flotilla_command(cluster.binary());
    command.args(arguments).args(["--timeout=60s", "--endpoint", &cluster.endpoints()]);
    let mut process = spawn_bound(command.stdout(Stdio::piped()))?;
    let mut output = BufReader::new(process.stdout.take().context("no output")?);
    let count = move || {
        let mut lines = 0;
        while output.skip_until(b'\n')? > 0 {
            lines += 1;
        }
        ensure!(process.wait()?.success(), "the command failed");
        Ok(lines)
    };
    tokio::task::spawn_blocking(count).await?
}

/// The bars are for the default sizes of keys and values.
fn compare(own: &Subject, kvrocks: &Subject, report: &mut Report) {
    let gets = kvrocks.median(GETS);
    for (name, value, bar) in [
        ("gets, times the gets of Kvrocks", own.median(GETS) / gets, 1.0..=f64::INFINITY),
        ("puts, times the gets of Kvrocks", own.median(PUTS) / gets, 0.5..=f64::INFINITY),
        ("hot get, times a cold one", own.median(HOT_MS) / own.median(COLD_MS), 0.0..=0.5),
        (READS_PER_GET, own.median(READS_PER_GET), 0.0..=1.3),
        (TABLES, own.median(TABLES), 0.0..=0.7),
    ] {
        report.ratio(name, value, bar);
    }
}
