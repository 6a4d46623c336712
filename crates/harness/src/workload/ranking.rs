//! Fills a large sorted set.

use crate::progress::log;
use crate::redis_client::RedisClient;
use std::ops::Range;

const BATCH_MEMBERS: u64 = 500;
const LOGGED_MEMBERS: u64 = 500_000;
/// A million members then cover the scores of eight digits.
const SCORE_STEP: u64 = 100;

/// Adds members to the key `ranking`. The rank of each is its number.
pub async fn add_members(
    client: &mut RedisClient,
    numbers: Range<u64>,
    name: fn(u64) -> String,
) -> anyhow::Result<()> {
    for first in numbers.clone().step_by(BATCH_MEMBERS as usize) {
        let end = numbers.end.min(first + BATCH_MEMBERS);
        let mut words = vec!["ZADD".to_owned(), "ranking".to_owned()];
        for number in first..end {
            words.extend([(number * SCORE_STEP).to_string(), name(number)]);
        }
        client.call(&words).await?;
        if end.is_multiple_of(LOGGED_MEMBERS) {
            log(format!("{end} members"));
        }
    }
    Ok(())
}
