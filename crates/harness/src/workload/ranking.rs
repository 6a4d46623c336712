//! Fills a large sorted set.

use crate::progress::log;
use crate::redis_client::RedisClient;

/// A larger `ZADD` can exceed the time of a quick call, and then runs twice.
const BATCH_MEMBERS: usize = 250;
const LOGGED_MEMBERS: usize = 500_000;
/// A million members then cover the scores of eight digits.
const SCORE_STEP: u64 = 100;

/// Adds members to the key `ranking`. Their scores rise with their numbers.
pub async fn add_members(
    client: &mut RedisClient,
    numbers: impl Iterator<Item = u64>,
    name: impl Fn(u64) -> String,
) -> anyhow::Result<()> {
    let mut numbers = numbers.peekable();
    let mut added = 0usize;
    while numbers.peek().is_some() {
        let mut words = vec!["ZADD".to_owned(), "ranking".to_owned()];
        for number in numbers.by_ref().take(BATCH_MEMBERS) {
            words.extend([(number * SCORE_STEP).to_string(), name(number)]);
            added += 1;
        }
        client.call(&words).await?;
        if added.is_multiple_of(LOGGED_MEMBERS) {
            log(format!("{added} members added"));
        }
    }
    Ok(())
}
