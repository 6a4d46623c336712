//! The counts of BullMQ and Celery, whose workers finish a backlog of empty jobs.

use super::Bench;
use crate::report::Report;
use crate::workload::app::App;
use anyhow::{Context, ensure};
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::poll;

/// In the order of `bullmq_steps.js`.
const BULLMQ_LOADS: [&str; 4] =
    ["1 worker", "10 workers", "100 workers", "10 workers with progress"];
const CELERY_WARM_UP_JOBS: usize = 6;
const CELERY_COUNTED_JOBS: usize = 24;

pub(super) async fn count_bullmq(
    bench: &Bench<'_>,
    prefix: &str,
    targets: [f64; BULLMQ_LOADS.len()],
    report: &mut Report,
) -> anyhow::Result<()> {
    let program = format!("queues/bullmq_steps.js {prefix}");
    let mut app = start(bench, &program, &format!("{prefix}:jobs:wait")).await?;
    for (index, (name, target)) in BULLMQ_LOADS.into_iter().zip(targets).enumerate() {
        let per_second: f64 = read_line(bench, &mut app, index + 1).await?.parse()?;
        let rate = per_second * bench.commit().as_secs_f64();
        report.ratio(&format!("{name}, jobs per C"), rate, target..);
    }
    Ok(())
}

/// Each burst has a new queue, so no node knows its keys.
pub(super) async fn count_bursts(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    let rounds = bench.context.options.rounds;
    let program = format!("queues/bullmq_bursts.js {rounds} {}", bench.commit().as_millis());
    let mut app = start(bench, &program, "bull").await?;
    for (index, (workers, steady_rate)) in [(10, 2.1), (100, 21.0)].into_iter().enumerate() {
        let mut worst = f64::INFINITY;
        for round in 1..=rounds {
            worst = worst.min(read_line(bench, &mut app, index * rounds + round).await?.parse()?);
        }
        report.ratio(
            &format!("the worst burst of {workers} workers, jobs per C"),
            worst,
            steady_rate / 2.0..,
        );
    }
    bench.check_reservations(report).await
}

pub(super) async fn count_celery(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    let mut app = start(bench, "queues/celery_steps.py", "celery").await?;
    let last = CELERY_WARM_UP_JOBS + CELERY_COUNTED_JOBS;
    let began: f64 = read_line(bench, &mut app, CELERY_WARM_UP_JOBS).await?.parse()?;
    let ended: f64 = read_line(bench, &mut app, last).await?.parse()?;
    let count = (ended - began) / bench.commit().as_secs_f64() / CELERY_COUNTED_JOBS as f64;
    report.ratio("time per job, C", count, ..=bench.target(4.6, 3.5));
    Ok(())
}

/// The program adds its backlog at full speed, prints a line, and waits for the end of its input.
async fn start(bench: &Bench<'_>, program: &str, first_key: &str) -> anyhow::Result<App> {
    let mut app = App::start(bench.context, program, &bench.servers(first_key)?)?;
    read_line(bench, &mut app, 0).await?;
    bench.slow_down()?;
    app.close_input();
    Ok(app)
}

async fn read_line(bench: &Bench<'_>, app: &mut App, index: usize) -> anyhow::Result<String> {
    let read = async || {
        let has_ended = app.has_ended();
        let line = app.output()?.lines().nth(index).map(str::to_owned);
        ensure!(line.is_some() || has_ended, "no result from the program: {}", app.last_errors());
        Ok(line)
    };
    let line = poll(bench.context.options.settle_time_max, POLL_INTERVAL, read).await?;
    line.with_context(|| format!("the program has ended: {}", app.last_errors()))
}
