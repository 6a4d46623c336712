//! A paged collection of each type, and the stored script that changes them in each round.
//!
//! After round `n`, each has the [`ITEMS`] numbers from `n` on. Hash tags put all keys into the
//! slots of the counters, so that they take part in the same splits and lost quorums.

use super::redis::{Redis, content, is_refusal, is_transient};
use super::retry;
use anyhow::{Context, ensure};
use std::cell::Cell;

pub(super) const CHANNEL: &str = "witness/news";
/// A small hash with the last round.
const STATE: &str = "witness/{witness/a}state";
const LIST: &str = "witness/{witness/a}list";
const ZSET: &str = "witness/{witness/a}zset";
const STREAM: &str = "witness/{witness/a}stream";
const HASH: &str = "witness/{witness/b}hash";
const SET: &str = "witness/{witness/b}set";
/// More than one row holds.
const ITEMS: u64 = 140;

/// Returns 0 if the round was already applied, so a late attempt changes nothing.
const SCRIPT: &str = "
    local state, list, zset, stream, hash, set, jobs, brief = unpack(KEYS)
    local round, items, channel = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3]
    local last = tonumber(redis.call('HGET', state, 'round'))
    if last and last >= round then return 0 end
    if last and last ~= round - 1 then return redis.error_reply('the last round is ' .. last) end
    redis.call('HSET', state, 'round', round)
    for item = last and last + items or round, round + items - 1 do
        redis.call('RPUSH', list, item)
        redis.call('ZADD', zset, item, item)
        redis.call('XADD', stream, 'MAXLEN', items, item .. '-0', 'item', item)
        redis.call('HSET', hash, item, item)
        redis.call('SADD', set, item)
    end
    if last then
        redis.call('LPOP', list)
        redis.call('ZPOPMIN', zset)
        redis.call('XACK', stream, 'group', last .. '-0')
        redis.call('HDEL', hash, last)
        redis.call('SREM', set, last)
    else
        redis.call('XGROUP', 'CREATE', stream, 'group', 0)
    end
    redis.call('XREADGROUP', 'GROUP', 'group', 'reader', 'COUNT', 1, 'STREAMS', stream, '>')
    redis.call('COPY', set, brief)
    redis.call('PEXPIRE', brief, 200)
    redis.call('RPUSH', jobs, round)
    redis.call('PUBLISH', channel, round)
    return 1";

pub(super) struct Collections {
    /// The script is loaded once, so all nodes must find it after any event.
    sha1: String,
}

/// Each round has its own list, so that a late pop cannot take a later job.
pub(super) fn jobs_key(round: u64) -> String {
    format!("witness/{{witness/a}}jobs/{round}")
}

/// The keys that remain after a round, with their lengths.
pub(super) fn lengths() -> impl Iterator<Item = (&'static str, u64)> {
    [LIST, ZSET, STREAM, HASH, SET].into_iter().map(|key| (key, ITEMS)).chain([(STATE, 1)])
}

impl Collections {
    pub(super) async fn new(redis: &Redis) -> anyhow::Result<Collections> {
        let reply = redis.ask(&[&["SCRIPT", "LOAD", SCRIPT]]).await?.remove(0);
        let sha1 = reply.strip_prefix("$40 ").with_context(|| format!("SCRIPT LOAD: {reply}"))?;
        Ok(Collections { sha1: sha1.to_owned() })
    }

    /// Runs the script until it is acknowledged, and checks all items.
    pub(super) async fn advance(&self, redis: &Redis, round: u64) -> anyhow::Result<()> {
        let jobs = jobs_key(round);
        let line = format!(
            "EVALSHA {} 8 {STATE} {LIST} {ZSET} {STREAM} {HASH} {SET} {jobs} \
             witness/{{witness/a}}brief/{round} {round} {ITEMS} {CHANNEL}",
            self.sha1
        );
        let command: Vec<&str> = line.split(' ').collect();
        let unrefused_attempts = Cell::new(0);
        let reply = retry(async || {
            let reply = redis.connect().await?.ask(&command).await;
            if !reply.as_deref().is_ok_and(is_refusal) {
                unrefused_attempts.set(unrefused_attempts.get() + 1);
            }
            let reply = reply?;
            ensure!(!is_transient(&reply), "EVALSHA: {reply}");
            Ok(reply)
        })
        .await?;
        if reply == ":0" {
            ensure!(unrefused_attempts.get() > 1, "the script ran twice, or despite a refusal");
        } else {
            ensure!(reply == ":1", "the script returned {reply}");
        }
        verify(redis, round).await
    }

    /// Checks a restored backup whose counters have this round, and continues there.
    pub(super) async fn verify_restored(&self, redis: &Redis, round: u64) -> anyhow::Result<()> {
        let reply = redis.ask(&[&["HGET", STATE, "round"]]).await?.remove(0);
        let saved: u64 = content(&reply).parse().with_context(|| format!("{STATE}: {reply}"))?;
        // In a round, the script runs before the counters change.
        ensure!(saved == round || saved == round + 1, "{STATE} has round {saved}, not {round}");
        verify(redis, saved).await?;
        self.advance(redis, saved + 1).await
    }
}

/// Reads everything in one `MULTI`.
async fn verify(redis: &Redis, round: u64) -> anyhow::Result<()> {
    let each =
        |show: fn(u64) -> String| (round..round + ITEMS).map(show).collect::<Vec<_>>().join(" ");
    let numbers = each(|item| item.to_string());
    let reads = [
        (format!("LRANGE {LIST} 0 -1"), numbers.clone()),
        (format!("ZRANGE {ZSET} 0 -1 WITHSCORES"), each(|item| format!("{item} {item}"))),
        (format!("XRANGE {STREAM} - +"), each(|item| format!("{item}-0 item {item}"))),
        (format!("XPENDING {STREAM} group"), format!(":1 {round}-0 {round}-0 reader 1")),
        (format!("HLEN {HASH}"), format!(":{ITEMS}")),
        (format!("HMGET {HASH} {numbers}"), numbers.clone()),
        (format!("OBJECT ENCODING {HASH}"), "hashtable".to_owned()),
        (format!("SORT_RO {SET}"), numbers),
    ];
    let lines = ["MULTI"].into_iter().chain(reads.iter().map(|(line, _)| &**line)).chain(["EXEC"]);
    let commands: Vec<Vec<&str>> = lines.map(|line| line.split(' ').collect()).collect();
    let replies = redis.ask(&commands.iter().map(Vec::as_slice).collect::<Vec<_>>()).await?;
    let found = content(&replies[commands.len() - 1]) + " ";
    let mut rest = found.as_str();
    for (line, expected) in &reads {
        rest = rest
            .strip_prefix(&format!("{expected} "))
            .with_context(|| format!("{line:.50} after round {round}: {rest:.1500}"))?;
    }
    ensure!(rest.is_empty(), "{SET} also has {rest}");
    Ok(())
}
