//! One large collection gets 1,000 changes per second. Its archive must grow with those commands,
//! and no point may take much longer to restore than a base.

use super::{Archive, delete_cluster, start_cluster};
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use anyhow::Context;
use flotilla_types::Rng;
use std::time::{Duration, Instant};

const RATIO_MAX: f64 = 5.0;
const RESTORES_MAX: usize = 14;
const BATCH: u64 = 10;
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const LOAD_BATCH: u64 = 500;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    for command in ["ZINCRBY", "HSET", "SADD"] {
        if context.options.only.is_empty()
            || context.options.only.iter().any(|name| name == command)
        {
            measure(&context.subdirectory(command)?, command, report).await?;
        }
    }
    Ok(())
}

/// The members do not compress. A set loses as many as it gains.
fn encode(command: &str, member: u64, count: u64, is_present: bool) -> Vec<u8> {
    let member = format!("{:016x}", Rng::new(member).next_u64());
    let count = count.to_string();
    let words: &[&str] = match command {
        "ZINCRBY" => &[command, "large", &count, &member],
        "HSET" => &[command, "large", &member, &count],
        _ => &[if is_present { "SREM" } else { command }, "large", &member],
    };
    let fields = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.len(), String::from_iter(fields)).into_bytes()
}

async fn measure(context: &RunContext, command: &str, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let cluster = start_cluster(context, "primary").await?;
    let mut client = RedisClient::new(cluster.redis_addresses()[0]);
    let mut rng = Rng::new(options.seed);
    for first in (0..options.keys).step_by(LOAD_BATCH as usize) {
        let add = |member| encode(command, member, rng.below(1_000), false);
        client.pipeline(&Vec::from_iter((first..first + LOAD_BATCH).map(add))).await?;
    }
    let archive = Archive::new(context);
    let mut backup = archive.start_backup(&cluster, "")?;
    backup.catch_up(options.settle_time_max).await?;
    let base_bytes = stored_bytes(&archive)?;

    let mut sent_bytes = 0;
    let mut ticks = tokio::time::interval(BATCH_INTERVAL);
    for batch in 0..options.duration.div_duration_f64(BATCH_INTERVAL) as u64 {
        ticks.tick().await;
        let change = |number: u64| {
            let member = match command {
                "SADD" => number / 2 + number % 2 * options.keys,
                _ => rng.below(options.keys),
            };
            encode(command, member, rng.below(1_000), number.is_multiple_of(2))
        };
        let commands = Vec::from_iter((batch * BATCH..(batch + 1) * BATCH).map(change));
        sent_bytes += commands.concat().len();
        client.pipeline(&commands).await?;
    }
    backup.catch_up(options.settle_time_max).await?;
    backup.stop().await?;

    report.figure(format!("{command}, bytes of the first base"), base_bytes);
    report.figure(format!("{command}, further bases"), backup.events("base")?.len());
    let growth = (stored_bytes(&archive)? - base_bytes) as f64 / sent_bytes as f64;
    report.ratio(&format!("{command}, stored bytes for each sent one"), growth, ..=RATIO_MAX);

    let mut times = Vec::new();
    let points = backup.points()?;
    let later = points.iter().rev().step_by(points.len().div_ceil(RESTORES_MAX)).rev();
    for point in points.first().into_iter().chain(later) {
        let empty = start_cluster(context, &point.to_string()).await?;
        let start = Instant::now();
        archive.restore(&empty, &format!("--at {point}")).await?;
        times.push(start.elapsed().as_millis() as u64);
        delete_cluster(empty)?;
    }
    let slowest = *times.iter().max().context("no point")? as f64 / times[0] as f64;
    report.figure(format!("{command}, restores, ms"), times);
    report.ratio(
        &format!("{command}, slowest restore over that of the base"),
        slowest,
        ..=RATIO_MAX,
    );
    delete_cluster(cluster)
}

fn stored_bytes(archive: &Archive) -> std::io::Result<u64> {
    let files =
        archive.directory.join("log").read_dir()?.chain(archive.directory.join("base").read_dir()?);
    files.map(|file| Ok(file?.metadata()?.len())).sum()
}
