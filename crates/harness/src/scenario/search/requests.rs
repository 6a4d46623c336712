//! The requests that the benchmarks of indexes send to Flotilla and to Kvrocks.

use crate::redis_client::{RedisClient, last_text};
use anyhow::{Context, bail};
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::poll;
use futures_util::future::try_join_all;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

const LOADERS: usize = 8;
/// The commands of one pipeline of a load.
const BATCH: usize = 200;
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Sends a command whose words contain no spaces.
pub(crate) async fn call(address: SocketAddr, line: &str) -> anyhow::Result<Value> {
    let words = Vec::from_iter(line.split(' '));
    RedisClient::new(address).call(&words).await.with_context(|| line.to_owned())
}

/// Sends writes that are safe to repeat, and again after `TRYAGAIN`. Returns the number of repeats.
pub(crate) async fn write(client: &mut RedisClient, commands: &[Vec<u8>]) -> anyhow::Result<u64> {
    let mut repeats = 0;
    let send = async || match client.pipeline(commands).await {
        Err(error) if error.to_string().starts_with("TRYAGAIN") => {
            repeats += 1;
            Err(error)
        }
        result => Ok(result),
    };
    poll(START_TIME_MAX, RETRY_DELAY, send).await.flatten().context("a write")?;
    Ok(repeats)
}

/// Writes one command for each number, through all addresses.
pub(crate) async fn load(
    addresses: &[SocketAddr],
    numbers: Range<u64>,
    command: impl Fn(u64) -> Vec<u8>,
) -> anyhow::Result<()> {
    let load_share = async |loader: usize| {
        let mut client = RedisClient::new(addresses[loader % addresses.len()]);
        for first in numbers.clone().step_by(BATCH).skip(loader).step_by(LOADERS) {
            let batch = (first..numbers.end).take(BATCH);
            write(&mut client, &Vec::from_iter(batch.map(&command))).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..LOADERS).map(load_share)).await?;
    Ok(())
}

/// The numbers at the ends of the keys that `FT.SEARCH` returned with their content, in order.
pub(crate) fn found_numbers(reply: &Value) -> anyhow::Result<Vec<u64>> {
    let Value::Array(values) = reply else { bail!("a search returned {reply:?}") };
    let number = |key| last_text(key)?.rsplit(':').next()?.parse().ok();
    let numbers: Option<Vec<u64>> = values.iter().skip(1).step_by(2).map(number).collect();
    numbers.with_context(|| format!("a search returned {reply:?}"))
}
