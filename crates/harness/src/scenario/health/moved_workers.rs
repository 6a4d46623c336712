//! Real workers lose no job when their node sends them to another one.
//!
//! The programs of the run `sentinel` work through a backlog, so they nearly always have a pop in
//! flight. No process fails, so no job may be missing in the end.

use super::run_cases;
use super::site::Site;
use super::timeline::named_master;
use crate::networks::router::Shape;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::{RedisClient, last_text};
use crate::report::Report;
use crate::scenario::failover::job_queues::{HOLD_FILE, Queue};
use crate::scenario::failover::sentinel::KINDS;
use crate::workload::app::App;
use flotilla_local_cluster::polling::wait_for;
use std::fs;

const QUEUES: [&str; 3] = ["bullmq", "celery", "sidekiq"];
/// Of Celery and of Sidekiq.
const WORKERS: usize = 3;
/// The Sentinels name it at first.
const OLD_NODE: usize = 0;
/// Pops spend their time in flight, and the backlog lasts longer.
const ALL_LINKS: Shape = Shape::round_trip_ms(10);
const SLOW_LINKS: Shape = Shape::round_trip_ms(200);

#[derive(Clone, Copy)]
enum Reason {
    Slow,
    Drained,
    Preferred,
}

const CASES: &[(&str, Reason)] =
    &[("slow", Reason::Slow), ("drained", Reason::Drained), ("preferred", Reason::Preferred)];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    run_cases(context, report, CASES, run_case).await
}

async fn run_case(context: &RunContext, reason: Reason, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut site = Site::create(context, options.nodes, &["--shards=2"])?;
    site.start(options.nodes).await?;
    let hold = context.directory.join(HOLD_FILE);
    fs::write(&hold, "")?;
    let mut queues = start_queues(&site, context)?;
    for queue in &mut queues {
        let is_filled = |queue: &Queue| Ok(queue.counts()?.acknowledged >= options.jobs as usize);
        queue.wait_for("a backlog", options, is_filled).await?;
    }
    if !matches!(reason, Reason::Slow) {
        site.router.shape_all(ALL_LINKS)?;
    }
    let sentinel = site.cluster.sentinel_addresses()[OLD_NODE + 1];
    let old_address = Some(site.networks.address(OLD_NODE).into());
    report.require(named_master(sentinel).await == old_address, "the workers have moved too early");

    begin(reason, &site, options).await?;
    fs::remove_file(hold)?;
    let has_moved = async || named_master(sentinel).await.is_some_and(|to| Some(to) != old_address);
    wait_for("another master", options.settle_time_max, has_moved).await?;
    log("the Sentinels name another node");
    if let Reason::Preferred = reason {
        // Workers that do not subscribe may stay for as long as the node runs.
        wait_for_jobs(&mut queues, options).await?;
    } else {
        let mut client = RedisClient::new(site.cluster.redis_addresses()[OLD_NODE]);
        let is_alone = async || {
            let Ok(info) = client.call(&["INFO", "clients"]).await else { return false };
            last_text(&info).is_some_and(|text| text.contains("connected_clients:1\r"))
        };
        let left = wait_for("the workers to leave", options.settle_time_max, is_alone).await;
        report.case("old node", left.map(|()| "all workers have left it".to_owned()));
    }
    site.router.shape_all(Shape::PERFECT)?;
    wait_for_jobs(&mut queues, options).await?;

    for queue in &mut queues {
        queue.app.close_input();
    }
    for mut queue in queues {
        queue.drain(options).await?;
        let name = queue.kind.name;
        let counts = queue.counts()?;
        report.require(counts.lost == 0, format!("{name} lost {} jobs", counts.lost));
        report.figure(name, counts);
        let abandoned = queue.app.output()?.matches("gave up").count();
        report.figure(format!("{name}, pops that its workers gave up"), abandoned);
    }
    report.add_faults(site.cluster.stop());
    Ok(())
}

fn start_queues(site: &Site, context: &RunContext) -> anyhow::Result<Vec<Queue>> {
    let sentinels = site.cluster.sentinel_addresses();
    let variables = [
        ("SENTINELS", Vec::from_iter(sentinels.iter().map(ToString::to_string)).join(",")),
        ("PYTHONPATH", "queues:sentinel".to_owned()),
        ("WORKERS", WORKERS.to_string()),
        // No node freezes, and a worker that times out could lose a job by its own choice.
        ("TIMEOUT_SECONDS", "30".to_owned()),
    ];
    let mut queues = Vec::new();
    for kind in KINDS.iter().filter(|kind| QUEUES.contains(&kind.name)) {
        let line = format!("{} {}", kind.file, context.options.think_time.as_millis());
        queues.push(Queue { kind, app: App::start_with(context, &line, &variables)? });
    }
    Ok(queues)
}

async fn begin(reason: Reason, site: &Site, options: &Options) -> anyhow::Result<()> {
    let name = |node| site.cluster.name(node);
    let path = match reason {
        Reason::Slow => return site.router.shape(OLD_NODE, SLOW_LINKS),
        Reason::Drained => format!("/v1/cluster/nodes/{}/drain", name(OLD_NODE)),
        Reason::Preferred => format!("/v1/cluster/prefer-leaders?names={}", name(OLD_NODE + 1)),
    };
    let mut operator = site.cluster.operator();
    operator.send_until("POST", &path, &[200, 202], options.settle_time_max).await.map(drop)
}

/// Waits until each queue has accepted and completed further jobs.
async fn wait_for_jobs(queues: &mut [Queue], options: &Options) -> anyhow::Result<()> {
    for queue in queues {
        let before = queue.counts()?;
        let has_progress = |queue: &Queue| {
            let now = queue.counts()?;
            let accepted = now.acknowledged - before.acknowledged;
            Ok(accepted.min(now.completed - before.completed) > 4 * WORKERS)
        };
        queue.wait_for("progress", options, has_progress).await?;
    }
    Ok(())
}
