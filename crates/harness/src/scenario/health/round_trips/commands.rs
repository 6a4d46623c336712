//! The counts of single commands, pipelines and transactions.

use super::{Bench, NODES, PREFERRED};
use crate::networks::router::Shape;
use crate::redis_client::{RedisClient, last_text};
use crate::report::{Report, Summary};
use anyhow::ensure;
use flotilla_client::encode_command;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

const LEADER: usize = PREFERRED;
const FOLLOWER: usize = (LEADER + 1) % NODES;
/// In this many commits, the nodes finish the work that follows a reply.
pub(super) const QUIET_COMMITS: u32 = 3;
/// Half a step, in C: a count below it has no further round trip or sync.
const HALF_STEP: f64 = 0.25;
const REPEATS: u32 = 12;
const HOT_CLIENTS: usize = 48;
const WARM_UP_COMMITS: u32 = 20;
const COUNTED_COMMITS: u32 = 50;

pub(super) async fn count_single(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    bench.slow_down()?;
    let string = bench.key_at(LEADER, "string")?;
    let hash = bench.key_at(LEADER, "hash")?;
    for (place, node, write) in [("the leader", LEADER, 1.0), ("a follower", FOLLOWER, 1.5)] {
        for (name, commands, target) in [
            ("SET", format!("SET {string} {node}-#"), write),
            ("GET", format!("GET {string}"), 0.5),
            ("HSET", format!("HSET {hash} field {node}-#"), write),
        ] {
            let time = median_time(bench, node, &commands, bench.commit()).await?;
            let count = time.div_duration_f64(bench.commit());
            report.ratio(&format!("{name} at {place}, C"), count, ..target + HALF_STEP);
        }
    }
    report.ratio("from a push until the pop returns, C", count_wake_up(bench).await?, ..=2.4);
    for (kind, command) in [("strings", "SET"), ("lists", "LPUSH")] {
        let count = count_repeated(bench, command).await?;
        let name = format!("repeated MULTI of {kind} on three shards, C");
        report.ratio(&name, count, ..=bench.target(2.4, 1.7));
    }
    Ok(())
}

async fn count_wake_up(bench: &Bench<'_>) -> anyhow::Result<f64> {
    let list = bench.key_at(LEADER, "list")?;
    let mut producer = bench.client(LEADER);
    let mut worker = bench.client(LEADER);
    let mut counts = Vec::new();
    for _ in 0..bench.context.options.rounds {
        let pop = async {
            let reply = worker.call(&["BRPOP", &list, "0"]).await?;
            ensure!(last_text(&reply) == Some("job"), "BRPOP returned {reply:?}");
            Ok(Instant::now())
        };
        let push = async {
            sleep(QUIET_COMMITS * bench.commit()).await;
            let began = Instant::now();
            producer.call(&["LPUSH", &list, "job"]).await.map(|_| began)
        };
        let (ended, began) = tokio::try_join!(pop, push)?;
        counts.push((ended - began).div_duration_f64(bench.commit()));
    }
    Ok(Summary::of(counts).median)
}

/// Returns a mean, because fast and slow commits may alternate.
async fn count_repeated(bench: &Bench<'_>, command: &str) -> anyhow::Result<f64> {
    let mut commands = "MULTI;".to_owned();
    for node in 0..NODES {
        commands += &format!("{command} {} #;", bench.key_at(node, command)?);
    }
    commands += "EXEC";
    let mut client = bench.client(LEADER);
    client.pipeline(&encode(&commands, 0)).await?;
    let began = Instant::now();
    for round in 1..=REPEATS as usize {
        client.pipeline(&encode(&commands, round)).await?;
    }
    Ok(began.elapsed().div_duration_f64(REPEATS * bench.commit()))
}

pub(super) async fn count_pipelines(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    bench.client(LEADER).pipeline(&encode(&repeat(1_000, "SET key:@ value;"), 0)).await?;
    bench.slow_down()?;
    let mget = "MGET key:@0 key:@1 key:@2 key:@3 key:@4 key:@5 key:@6 key:@7 key:@8 key:@9;";
    for (name, commands, target) in
        [("1,000 GET", repeat(1_000, "GET key:@;"), 5.0), ("20 MGET", repeat(20, mget), 6.0)]
    {
        let time = median_time(bench, LEADER, &commands, bench.commit()).await?;
        let count = time.div_duration_f64(bench.step());
        report.ratio(&format!("{name}, round trips"), count, ..=target);
    }
    // Without round trips, each commit in a row takes one sync.
    bench.site.router.shape_all(Shape::PERFECT)?;
    for (name, commands) in [
        ("20 MULTI", repeat(20, "MULTI; INCR {@}count; SET {@}last #; EXEC;")),
        ("100 INCR with EXPIRE", repeat(100, "INCR rate:@; EXPIRE rate:@ 60;")),
    ] {
        let time = median_time(bench, LEADER, &commands, QUIET_COMMITS * bench.commit()).await?;
        // The target is 2, and a fraction is CPU time.
        report.ratio(&format!("{name}, commits"), time.div_duration_f64(bench.step()), ..2.5);
    }
    Ok(())
}

pub(super) async fn count_hot_keys(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    bench.slow_down()?;
    let servers = bench.site.cluster.redis_addresses();
    let commit = bench.commit();
    for (name, commands) in [
        ("store a job and push its id", "MULTI; HSET job:@:# data x; LPUSH queue @:#; EXEC"),
        ("MULTI on a shared and an own key", "MULTI; INCR shared; SET own:@ #; EXEC"),
        ("MULTI on an own and a shared key", "MULTI; SET mine:@ #; INCR ours; EXEC"),
    ] {
        let start = Instant::now() + WARM_UP_COMMITS * commit;
        let end = start + COUNTED_COMMITS * commit;
        let mut clients = JoinSet::new();
        for number in 0..HOT_CLIENTS {
            let mut client = RedisClient::new(servers[number % NODES]);
            let commands = commands.replace('@', &number.to_string());
            clients.spawn_local(async move {
                let mut counted = 0;
                for round in (0..).take_while(|_| Instant::now() < end) {
                    client.pipeline(&encode(&commands, round)).await?;
                    counted += u32::from((start..end).contains(&Instant::now()));
                    sleep(commit).await;
                }
                anyhow::Ok(counted)
            });
        }
        let counted = clients.join_all().await.into_iter().sum::<anyhow::Result<u32>>()?;
        let rate = f64::from(counted) / f64::from(COUNTED_COMMITS);
        report.ratio(&format!("{name}, per C"), rate, 8.0..);
    }
    Ok(())
}

/// Sends the commands together, once in each of `--rounds`.
pub(super) async fn median_time(
    bench: &Bench<'_>,
    node: usize,
    commands: &str,
    pause: Duration,
) -> anyhow::Result<Duration> {
    let mut client = bench.client(node);
    let mut times = Vec::new();
    for round in 0..bench.context.options.rounds {
        let pipeline = encode(commands, round);
        sleep(pause).await;
        let began = Instant::now();
        client.pipeline(&pipeline).await?;
        times.push(began.elapsed());
    }
    times.sort();
    Ok(times[times.len() / 2])
}

/// `@` becomes the number of each copy, from 1.
pub(super) fn repeat(count: usize, text: &str) -> String {
    (1..=count).map(|number| text.replace('@', &number.to_string())).collect()
}

/// Semicolons separate the commands, and `#` becomes the round.
pub(super) fn encode(commands: &str, round: usize) -> Vec<Vec<u8>> {
    let commands = commands.replace('#', &round.to_string());
    let encode = |command: &str| encode_command(&Vec::from_iter(command.split_whitespace()));
    commands.split_terminator(';').map(encode).collect()
}
