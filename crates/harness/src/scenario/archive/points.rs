//! Transfers and a BullMQ queue run during kills, a split and a merge. Then random points of their
//! continuous backup are restored, each into a new cluster with other shards.

use super::{Archive, delete_cluster, start_cluster};
use crate::balancer::Balancer;
use crate::check::bullmq;
use crate::check::jobs::Jobs;
use crate::check::ledger::{ACCOUNTS, Ledger, account_key};
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::workload::app::App;
use crate::workload::transfers::Transfers;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::follower::{Follower, now_ms};
use flotilla_local_cluster::operator::{merge_path, shard_of, split_path};
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

struct History {
    ledger: Ledger,
    /// For each job, a Unix time at which it had been acknowledged.
    jobs_ms: Vec<u64>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let archive = Archive::new(context);
    let history = record(context, &archive, report).await?;
    let mut points = archive.points().await?;
    report.figure("acknowledged transfers", history.ledger.acknowledged());
    report.figure("acknowledged jobs", history.jobs_ms.len());
    report.figure("points", points.len());
    let distances = points.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
    report.figure("longest time without a point, ms", distances.max());

    let mut rng = Rng::new(options.seed);
    let mut target = context.clone();
    target.options.nodes = 1;
    // The last point has all faults behind it.
    let mut chosen = BTreeSet::from_iter(points.pop());
    while chosen.len() < options.rounds {
        ensure!(!points.is_empty(), "the archive has fewer points than --rounds");
        chosen.insert(points.swap_remove(rng.below(points.len() as u64) as usize));
    }
    for point in chosen {
        log(format!("restoring {point}"));
        target.options.shards = Some(rng.between(1, 8) as u32);
        report.case(&format!("point {point}"), check(&target, &archive, &history, point).await);
    }
    Ok(())
}

async fn record(
    context: &RunContext,
    archive: &Archive,
    report: &mut Report,
) -> anyhow::Result<History> {
    let options = &context.options;
    let mut cluster = start_cluster(context, "primary").await?;
    let balancer = Balancer::start(cluster.redis_addresses()).await?;
    let queue = App::start(context, "queues/bullmq_queue.js 100", &[balancer.address()])?;
    let has_run = async || queue.output().is_ok_and(|text| text.contains("completed"));
    let started = wait_for("the first job", options.settle_time_max, has_run).await;
    started.with_context(|| queue.last_errors())?;
    let mut transfers =
        Transfers::start(Ledger::default(), cluster.redis_addresses(), None, options);
    let mut backup = archive.start_backup(&cluster, "--interval 300ms --base-every 8s")?;

    let mut jobs_ms = Vec::new();
    tokio::select! {
        result = inject(&mut cluster, &mut backup, &transfers, options) => result?,
        result = note_jobs(&queue, &mut jobs_ms) => result?,
    }
    let ledger = transfers.stop().await;
    backup.stop().await?;
    report.figure("bases", backup.events("base")?.len());
    report.require(archive.points().await? == backup.points()?, "the archive has other points");
    report.add_faults(cluster.stop());
    Ok(History { ledger, jobs_ms })
}

async fn note_jobs(queue: &App, jobs_ms: &mut Vec<u64>) -> anyhow::Result<()> {
    loop {
        let acknowledged = Jobs::parse(&queue.output()?)?.counts().acknowledged;
        jobs_ms.resize(acknowledged, now_ms());
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// The nodes die in turn, so the backup loses its own node too. The first kill follows the request
/// for a split, and the middle one that for a merge.
async fn inject(
    cluster: &mut Cluster,
    backup: &mut Follower,
    transfers: &Transfers,
    options: &Options,
) -> anyhow::Result<()> {
    let time_max = options.settle_time_max;
    let mut work = async || {
        sleep(options.pause).await;
        transfers.wait_for_progress(time_max).await?;
        backup.catch_up(time_max).await.map(drop)
    };
    let middle = options.kills.div_ceil(2);
    let mut operator = cluster.operator();
    for (is_split, kills) in [(true, 0..middle), (false, middle..options.kills)] {
        work().await?;
        let view = cluster.wait_settled().await?;
        let used = (0..ACCOUNTS).filter_map(|account| shard_of(&view, &account_key(account)));
        let used = BTreeSet::from_iter(used.map(|shard| shard.id));
        ensure!(used.len() == view.shards.len(), "a shard has no account: use fewer --shards");
        let (path, shards) = if is_split {
            (shard_of(&view, "bull:jobs:wait").map(split_path), view.shards_total + 1)
        } else {
            (merge_path(&view), view.shards_total - 1)
        };
        let path = path.context("the cluster has too few shards")?;
        log(&path);
        operator.send_until("POST", &path, &[200, 202], time_max).await?;
        for kill in kills {
            let node = kill % cluster.size();
            log(format!("killing {}", cluster.name(node)));
            cluster.kill(&[node]);
            work().await?;
            cluster.launch_missing().await?;
            work().await?;
        }
        operator.wait_until(time_max, |view| view.shards_total == shards).await?;
    }
    work().await
}

async fn check(
    context: &RunContext,
    archive: &Archive,
    history: &History,
    point: u64,
) -> anyhow::Result<String> {
    let cluster = start_cluster(context, &point.to_string()).await?;
    let restored = archive.restore(&cluster, &format!("--at {point}")).await?;
    ensure!(restored == point, "the restore chose {restored}");
    let mut client = RedisClient::new(cluster.redis_addresses()[0]);
    let transfers = history.ledger.check(&mut client, point).await?;
    let acknowledged = history.jobs_ms.partition_point(|time| *time < point);
    let jobs = bullmq::check(&mut client, acknowledged).await?;
    delete_cluster(cluster)?;
    Ok(format!("one moment, with {transfers} transfers and {jobs} jobs"))
}
