//! Checks the keys of the BullMQ queue `jobs` in a cluster without clients. They are spread over
//! all shards, and agree only if no script was torn.

use crate::redis_client::{RedisClient, last_text};
use anyhow::ensure;

const PREFIX: &str = "bull:jobs:";
/// `removeOnComplete` of `queues/bullmq_queue.js`.
const COMPLETED_MAX: i64 = 1_000;
const STATES: [(&str, &str); 5] = [
    ("LRANGE", "wait"),
    ("LRANGE", "active"),
    ("ZRANGE", "delayed"),
    ("ZRANGE", "completed"),
    ("ZRANGE", "failed"),
];

/// Each job must have its data, and exactly one state. Returns how many were added.
pub async fn check(client: &mut RedisClient, acknowledged: usize) -> anyhow::Result<usize> {
    let key = |name: &str| format!("{PREFIX}{name}");
    let added = last_text(&client.call(&["GET", &key("id")]).await?).map_or(Ok(0), str::parse)?;
    ensure!(added >= acknowledged, "{added} jobs exist, but {acknowledged} were acknowledged");

    let mut listed: Vec<usize> = Vec::new();
    for (command, state) in STATES {
        for id in client.texts(&[command, &key(state), "0", "-1"]).await? {
            listed.push(id.parse()?);
        }
    }
    let keys = client.texts(&["KEYS", &key("*")]).await?;
    let mut stored: Vec<usize> =
        keys.iter().filter_map(|key| key.strip_prefix(PREFIX)?.parse().ok()).collect();
    listed.sort_unstable();
    stored.sort_unstable();
    ensure!(listed == stored, "the jobs {listed:?} have a state, but {stored:?} have data");
    if client.integer(&["ZCARD", &key("completed")]).await? < COMPLETED_MAX {
        ensure!(stored == Vec::from_iter(1..=added), "{added} jobs were added: {stored:?}");
    }
    Ok(added)
}
