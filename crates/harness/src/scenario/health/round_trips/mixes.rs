//! The commits of mixed pipelines: some that programs send, and generated ones.

use super::Bench;
use super::commands::{QUIET_COMMITS, encode, median_time, repeat};
use crate::node_client::metric;
use crate::report::{Report, Summary};
use crate::scenario::compare_redis::exchange;
use crate::scenario::compare_redis::pipelines::Pipelines;
use flotilla_client::Connection;
use std::collections::BTreeMap;
use std::time::Instant;
use tokio::time::sleep;

const COMMITS_MAX: f64 = 5.0;
const GENERATED_PER_ROUND: usize = 16;
const WORK: [&str; 6] =
    ["calls", "call_runs", "call_slow_runs", "call_fetches", "call_commits", "call_reservations"];
/// Repetitions, and their commands. `1KB` stands for a value of that size.
const MIXES: &[(usize, &str)] = &[
    (1_000, "HMGET hash:@ a b;"),
    (1_000, "ZSCORE ranks:@ a;"),
    (1_000, "TTL short:@;"),
    (1_000, "GET long:@;"),
    (20, "MULTI; INCR limit:@:#; PTTL limit:@:#; EXEC;"),
    (20, "MULTI; HGETALL hash:@; EXEC;"),
    (20, "HGETALL hash:@; MGET short:@ short:1@;"),
    (20, "MULTI; INCR limit:@:#; EXEC; GET short:@;"),
    (250, "MULTI; INCR limit:@:#; EXEC; GET long:@;"),
    (20, "GETEX short:@ EX 600;"),
    (20, "GET short:@; EXPIRE short:@ 600;"),
    (1_000, "GETEX long:@ EX 600;"),
    (500, "SET new:@:# 1KB1KB;"),
    (500, "HSET row:@:# a 1KB1KB; EXPIRE row:@:# 600;"),
    (1, "GETBIT bitmap #; GETRANGE bitmap # 9;"),
    (1, "MULTI; INCR short:@; EXEC; GET short:2;"),
    (1, "GET short:@; MSET short:2 # short:3 #;"),
    (1, "SET short:@ #; LPUSH queue #;"),
    (2, "MULTI; INCR short:@; PTTL short:@; EXEC;"),
    (2, "HGET hash:@ a; GET short:@;"),
];

pub(super) async fn count(bench: &Bench<'_>, report: &mut Report) -> anyhow::Result<()> {
    let expand =
        |count, commands: &str| repeat(count, &commands.replace("1KB", &"v".repeat(1_000)));
    let data = "SET short:@ 1; SET long:@ 1KB; HSET hash:@ a 1 b 2; ZADD ranks:@ 1 a;";
    let mut pipelines = Pipelines::new(bench.context.options.seed);
    let mut connection = Connection::open(bench.site.cluster.redis_addresses()[0]).await?;
    exchange(&mut connection, &pipelines.expand("start-over")).await?;
    bench.client(0).pipeline(&encode(&expand(1_000, data), 0)).await?;
    bench.client(0).call(&["SETBIT", "bitmap", "800000", "1"]).await?;
    bench.slow_down()?;
    let pause = QUIET_COMMITS * bench.commit();
    for (count, commands) in MIXES {
        let time = median_time(bench, 0, &expand(*count, commands), pause).await?;
        let name = format!("{count} times {commands} C");
        report.ratio(&name, time.div_duration_f64(bench.commit()), ..=COMMITS_MAX);
    }
    let mut counts = Vec::new();
    for round in 0..GENERATED_PER_ROUND * bench.context.options.rounds {
        let mut commands = pipelines.choose_joinable(1_000 >> (round % 8));
        commands.retain(|words| !has_undeclared_keys(words));
        sleep(pause).await;
        let before = count_work(bench).await?;
        let began = Instant::now();
        exchange(&mut connection, &commands).await?;
        let count = began.elapsed().div_duration_f64(bench.commit());
        if count > COMMITS_MAX {
            let mut work = count_work(bench).await?;
            work.iter_mut().for_each(|(name, total)| *total -= before[name]);
            report.figure(format!("{} commands took {count:.1} C", commands.len()), work);
        }
        counts.push(count);
    }
    let counts = Summary::of(counts);
    report.figure("generated pipelines, C", counts);
    report.ratio("the worst generated pipeline, C", counts.worst, ..=COMMITS_MAX);
    Ok(())
}

/// The counters that explain a slow pipeline, as sums over all nodes.
async fn count_work(bench: &Bench<'_>) -> anyhow::Result<BTreeMap<&'static str, u64>> {
    let mut totals = BTreeMap::new();
    for name in WORK {
        for address in bench.site.cluster.addresses() {
            *totals.entry(name).or_default() +=
                metric(address, &format!("flotilla_{name}_total")).await?;
        }
    }
    Ok(totals)
}

/// Such a script needs a round trip for each key that it finds, so the target excludes it.
fn has_undeclared_keys(words: &[String]) -> bool {
    let [name, text, ..] = words else { return false };
    name.starts_with("eval")
        && ["unpack(ARGV)", "'h0'", "'keys'"].iter().any(|part| text.contains(part))
}
