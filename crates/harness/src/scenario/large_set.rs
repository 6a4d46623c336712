//! One sorted set that is larger than the memory budget: the cost of `ZRANK` and of `DEL`.

use crate::check::resources::MemoryWatch;
use crate::cluster::{Cluster, redis_specs};
use crate::node_client::metric;
use crate::operator::POLL_INTERVAL;
use crate::options::{Options, RunContext};
use crate::progress::{log, wait_for};
use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use crate::servers::wait_idle;
use crate::workload::ranking::add_members;
use anyhow::ensure;
use flotilla_types::Rng;
use std::ops::Range;
use std::time::Instant;

/// The first measurement has this part of the members.
const SMALL_PART: u64 = 100;
/// Few enough for their pages to stay in the caches.
const PROBED_MEMBERS: usize = 300;
const RANK_GROWTH_MAX: f64 = 3.0;
/// Besides its garbage marker.
const DELETED_ROWS_MAX: u64 = 2;
const KEY_BYTES: &str = "flotilla_key_bytes";
const DISK_BYTES: &str = "flotilla_store_disk_bytes";

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.members >= SMALL_PART, "--members must be at least {SMALL_PART}");
    let mut specs = redis_specs(&context.directory, 1)?;
    specs[0].flags.push(format!("--memory-bytes={}MiB", options.memory_mib).into());
    let mut cluster = Cluster::start(&context.binary, specs).await?;

    let memory = MemoryWatch::start(cluster.process_ids());
    let few = options.members / SMALL_PART;
    let small_us = grow_and_rank(&cluster, 0..few, options, report).await?;
    let large_us = grow_and_rank(&cluster, few..options.members, options, report).await?;
    report.bar(
        large_us <= RANK_GROWTH_MAX * small_us,
        format!("ZRANK takes at most {RANK_GROWTH_MAX} times as long"),
    );
    let size_mib = metric(cluster.spec(0).http, KEY_BYTES).await? >> 20;
    report.figure("size of the set, MiB", size_mib);
    report.figure("memory budget, MiB", options.memory_mib);
    report.figure("largest resident memory, MiB", memory.stop().await[0]);
    report.bar(size_mib >= 4 * options.memory_mib, "the set is four times the budget");

    let deleted = delete(&mut cluster, options, report).await;
    report.case("the sweep", deleted.map(|()| "finished".to_owned()));
    report.add_faults(cluster.stop());
    Ok(())
}

fn member(number: u64) -> String {
    format!("player:{:016x}", Rng::new(number).next_u64())
}

/// Returns the median time of a warm `ZRANK`, in microseconds.
async fn grow_and_rank(
    cluster: &Cluster,
    added: Range<u64>,
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<f64> {
    let members = added.end;
    let mut client = RedisClient::new(cluster.redis_addresses()[0]);
    let began = Instant::now();
    add_members(&mut client, added, member).await?;
    report.figure(format!("{members} members: load, s"), began.elapsed().as_secs());
    wait_idle(&cluster.process_ids().into_iter().collect()).await;

    let mut times_us = Vec::new();
    for _ in 0..=options.rounds {
        let mut rng = Rng::new(options.seed);
        for _ in 0..PROBED_MEMBERS {
            let number = rng.below(members);
            let began = Instant::now();
            let rank = client.integer(&["ZRANK", "ranking", &member(number)]).await?;
            times_us.push(began.elapsed().as_secs_f64() * 1e6);
            ensure!(rank == number as i64, "member {number} has rank {rank}");
        }
    }
    let warm = Summary::of(times_us.split_off(PROBED_MEMBERS));
    report.figure(format!("{members} members: first ZRANK, µs"), Summary::of(times_us));
    report.figure(format!("{members} members: warm ZRANK, µs"), warm);
    Ok(warm.median)
}

/// The sweeper starts at once. So the rows of `DEL` are those that vanish without being swept.
async fn delete(
    cluster: &mut Cluster,
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    let rows_before = cluster.count_rows().await?[0];
    let http = cluster.spec(0).http;
    let disk_before = metric(http, DISK_BYTES).await?;
    let mut client = RedisClient::new(cluster.redis_addresses()[0]);
    let members = client.integer(&["ZCARD", "ranking"]).await?;
    ensure!(members == options.members as i64, "{members} members after a restart");

    log("deleting");
    let began = Instant::now();
    ensure!(client.integer(&["DEL", "ranking"]).await? == 1, "DEL found no key");
    report.figure("DEL, µs", began.elapsed().as_micros());
    let falls_to = async |name, bytes_max| {
        tokio::time::sleep(POLL_INTERVAL).await;
        metric(http, name).await.is_ok_and(|bytes| bytes <= bytes_max)
    };
    wait_for("no pages", options.settle_time_max, async || falls_to(KEY_BYTES, 0).await).await?;
    report.figure("time until all pages are deleted, s", began.elapsed().as_secs());
    let has_returned = async || falls_to(DISK_BYTES, disk_before / 10).await;
    let returned = wait_for("disk space", options.duration, has_returned).await;
    report.bar(returned.is_ok(), "90 % of the disk space returns within --duration");
    report.figure("store before DEL, MiB", disk_before >> 20);
    report.figure(
        format!("store {} s after DEL, MiB", began.elapsed().as_secs()),
        metric(http, DISK_BYTES).await? >> 20,
    );

    let swept = metric(http, "flotilla_swept_pages_total").await?;
    let rows_after = cluster.count_rows().await?[0];
    let deleted = rows_before.abs_diff(rows_after + swept);
    report.figure("rows that the sweeper deleted", swept);
    report.figure("rows that DEL deleted", deleted);
    report.require(deleted <= DELETED_ROWS_MAX, "DEL deleted pages before its reply");
    Ok(())
}
