//! Sends most writes to one slot. The status must name it, and no shard may split afterwards,
//! because that cannot help.

use crate::fault_run::FaultRun;
use crate::progress::log;
use crate::workload::writers::{Load, Spread, Writers};
use anyhow::Context;
use flotilla_protocol::status::ClusterStatus;
use std::time::{Duration, Instant};

const SLOT: u16 = 9_000;
const NAMING_TIME_MAX: Duration = Duration::from_secs(120);

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let load = Load {
        name: "hot".into(),
        spread: Spread::OneSlot(SLOT),
        ..Load::new(run.cluster.addresses())
    };
    let (hot, began) = (
        Writers::start(Load { keys_per_client: 1, think_time: Duration::ZERO, ..load }),
        Instant::now(),
    );
    let is_named = |view: &ClusterStatus| view.hot_slots.iter().any(|hot| hot.slot == SLOT);
    let first = run
        .operator
        .wait_until(NAMING_TIME_MAX, is_named)
        .await
        .context("the status does not name the hot slot")?;
    log("the status names the hot slot");
    run.report.figure("time until the status names the slot, s", began.elapsed().as_secs_f64());
    tokio::time::sleep(run.options.duration).await;
    // A new leader has to measure the load again.
    let last = run
        .operator
        .wait_until(NAMING_TIME_MAX, is_named)
        .await
        .context("the status no longer names the hot slot")?;

    let report = &mut run.report;
    report.figure("hot slots", &last.hot_slots);
    report.figure(
        "load of each shard",
        last.shards.iter().map(|shard| shard.load).collect::<Vec<_>>(),
    );
    report.figure(
        "shards when the slot is named, and at the end",
        [first.shards_planned, last.shards_planned],
    );
    report.require(
        last.shards_planned == first.shards_planned,
        "shards split after the status named the hot slot",
    );
    report.figure("clients of the hot slot", hot.period(began, Instant::now()));
    let written = hot.stop().await;
    report.add_faults(written.faults);
    run.expected.extend(written.expected);
    Ok(())
}
