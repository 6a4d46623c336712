//! Splits the first shard under load. No request may fail, and clients must keep most of their
//! speed.

use super::resize::measure_quiet;
use crate::fault_run::FaultRun;
use crate::progress::log;
use flotilla_local_cluster::operator::split_path;
use std::time::Instant;

/// Bars: the growth of the slowest put, and the remaining rate of clients.
const DELAY_MS_MAX: f64 = 50.0;
const RATE_SHARE_MIN: f64 = 0.6;

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let before = measure_quiet(run).await;
    let (old, time_max) = (run.operator.view().await?, run.options.settle_time_max);
    log("splitting");
    let began = Instant::now();
    run.operator.send_until("POST", &split_path(&old.shards[0]), &[202], time_max).await?;
    run.operator.wait_until(time_max, |view| view.shards_total > old.shards_total).await?;
    let switched = Instant::now();
    let new = run.operator.wait_until(time_max, |view| view.is_settled()).await?;
    let ended = Instant::now();
    let after = measure_quiet(run).await;

    let FaultRun { report, writers, .. } = run;
    let mib = [&old, &new]
        .map(|view| view.shards.iter().map(|shard| shard.bytes >> 20).collect::<Vec<_>>());
    report.figure("shards before and after, MiB", mib);
    report.figure(
        "time to copy and to clean up, s",
        [switched - began, ended - switched].map(|time| time.as_secs_f64()),
    );
    let during = writers.period(began, ended);
    report.figure("clients before", before);
    report.figure("clients during the split", during);
    report.figure("clients during its copy", writers.period(began, switched));
    report.figure("clients during its clean-up", writers.period(switched, ended));
    report.figure("clients after", after);
    report.require(writers.failures().is_empty(), "requests failed");
    // Disks also stall without a split. Both pauses together should be as long as the split.
    let delay_ms = during.write_ms.worst - before.write_ms.worst.max(after.write_ms.worst);
    report.bar(
        delay_ms <= DELAY_MS_MAX,
        format!("the slowest put takes at most {DELAY_MS_MAX} ms longer"),
    );
    report.bar(
        during.writes_per_s >= RATE_SHARE_MIN * before.writes_per_s,
        format!("clients keep {RATE_SHARE_MIN} of their rate"),
    );
    Ok(())
}
