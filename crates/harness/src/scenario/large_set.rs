//! One sorted set that is larger than the memory budget: the cost of `ZRANK` and of `DEL`.
//!
//! A random member rewrites a whole page, so millions of them load slowly. Nearly all members
//! therefore arrive in the order of the set's own hash, and both trees grow at their front. This
//! leaves fuller pages than an application would. Only the last members arrive in random order.

use crate::check::resources::MemoryWatch;
use crate::node_client::metric;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::{RedisClient, last_text};
use crate::report::{Report, Summary};
use crate::servers::wait_idle;
use crate::workload::ranking::add_members;
use anyhow::{Context, ensure};
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::ops::Range;
use std::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The first measurement has this part of the members.
const SMALL_PART: u64 = 100;
/// This part of the members arrives in random order.
const RANDOM_PART: u64 = 500;
/// A set with a member of this size has pages.
const PLACEHOLDER_BYTES: usize = 16 << 10;
/// A cursor of `ZSCAN` has this many bits of a member's hash.
const CURSOR_BITS: u32 = 32;
/// Few enough for their pages to stay in the caches.
const PROBED_MEMBERS: usize = 300;
const RANK_GROWTH_MAX: f64 = 3.0;
/// Besides its garbage marker.
const DELETED_ROWS_MAX: u64 = 2;
const KEY_BYTES: &str = "flotilla_key_bytes";
const DISK_BYTES: &str = "flotilla_store_disk_bytes";

/// The sorted set. Members are added by falling number.
struct Ranking {
    client: RedisClient,
    /// The player with each number.
    players: Vec<u64>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    ensure!(options.members >= RANDOM_PART, "--members must be at least {RANDOM_PART}");
    let mut specs = redis_specs(&context.directory, 1)?;
    specs[0].flags.push(format!("--memory-bytes={}MiB", options.memory_mib).into());
    let mut cluster = Cluster::start(&context.binary, specs).await?;

    let memory = MemoryWatch::start(cluster.process_ids());
    let all = options.members;
    let first_small = all - all / SMALL_PART;
    let first_ordered = all / RANDOM_PART;
    let mut ranking = Ranking::create(&cluster, all, first_ordered).await?;
    ranking.add(first_small..all, "hash", report).await?;
    let small_us = ranking.time_ranks(&cluster, first_small..all, options, report).await?;
    ranking.add(first_ordered..first_small, "hash", report).await?;
    ranking.add(0..first_ordered, "random", report).await?;
    let large_us = ranking.time_ranks(&cluster, 0..all, options, report).await?;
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

fn member(player: u64) -> String {
    format!("player:{:016x}", Rng::new(player).next_u64())
}

/// No command returns the seed of a set's hash. It is the 8 bytes of a backup that explain a
/// cursor, which follows the hash of the last member that was returned.
async fn find_seed(cluster: &Cluster, cursor: u64, members: &[&str]) -> anyhow::Result<u64> {
    let file = cluster.directory().join("seed.backup");
    cluster.run(&["backup", &file.to_string_lossy()]).await?;
    let backup = std::fs::read(file)?;
    let explains_cursor = |seed: &u64| {
        let mut hashes = members.iter().map(|name| xxh3_64_with_seed(name.as_bytes(), *seed));
        hashes.any(|hash| (hash >> (u64::BITS - CURSOR_BITS)) + 1 == cursor)
    };
    let windows = backup.windows(8).filter_map(|bytes| bytes.try_into().ok());
    windows.map(u64::from_le_bytes).find(explains_cursor).context("the backup lacks the seed")
}

impl Ranking {
    /// Creates a set with pages, which has only the member with the highest number.
    async fn create(
        cluster: &Cluster,
        members: u64,
        first_ordered: u64,
    ) -> anyhow::Result<Ranking> {
        let mut client = RedisClient::new(cluster.redis_addresses()[0]);
        let placeholder = "x".repeat(PLACEHOLDER_BYTES);
        client.call(&["ZADD", "ranking", "0", "a", "0", "b", "0", &placeholder]).await?;
        client.call(&["ZREM", "ranking", &placeholder]).await?;
        let cursor = match client.call(&["ZSCAN", "ranking", "0", "COUNT", "1"]).await? {
            Value::Array(parts) => {
                parts.first().and_then(last_text).and_then(|text| text.parse().ok())
            }
            _ => None,
        };
        let seed = find_seed(cluster, cursor.context("ZSCAN gave no cursor")?, &["a", "b"]).await?;

        let mut players = Vec::from_iter(0..members);
        players[first_ordered as usize..]
            .sort_by_cached_key(|player| xxh3_64_with_seed(member(*player).as_bytes(), seed));
        // An empty set would lose its seed.
        add_members(&mut client, members - 1..members, |number| member(players[number as usize]))
            .await?;
        client.call(&["ZREM", "ranking", "a", "b"]).await?;
        Ok(Ranking { client, players })
    }

    async fn add(
        &mut self,
        numbers: Range<u64>,
        order: &str,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let count = numbers.end - numbers.start;
        let name = |number| member(self.players[number as usize]);
        let began = Instant::now();
        add_members(&mut self.client, numbers.rev(), name).await?;
        let each_us = began.elapsed().as_micros() / u128::from(count);
        report.figure(format!("adding {count} members in {order} order, µs each"), each_us);
        Ok(())
    }

    /// Returns the median time of a warm `ZRANK` in microseconds. The set has these numbers.
    async fn time_ranks(
        &mut self,
        cluster: &Cluster,
        numbers: Range<u64>,
        options: &Options,
        report: &mut Report,
    ) -> anyhow::Result<f64> {
        let members = numbers.end - numbers.start;
        wait_idle(&cluster.process_ids().into_iter().collect()).await;

        let mut times_us = Vec::new();
        for _ in 0..=options.rounds {
            let mut rng = Rng::new(options.seed);
            for _ in 0..PROBED_MEMBERS {
                let expected = rng.below(members);
                let name = member(self.players[(numbers.start + expected) as usize]);
                let began = Instant::now();
                let rank = self.client.integer(&["ZRANK", "ranking", &name]).await?;
                times_us.push(began.elapsed().as_secs_f64() * 1e6);
                ensure!(rank == expected as i64, "{name} has rank {rank}, not {expected}");
            }
        }
        let warm = Summary::of(times_us.split_off(PROBED_MEMBERS));
        report.figure(format!("{members} members: first ZRANK, µs"), Summary::of(times_us));
        report.figure(format!("{members} members: warm ZRANK, µs"), warm);
        Ok(warm.median)
    }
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
