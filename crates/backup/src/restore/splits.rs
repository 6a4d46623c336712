//! Splits the shards of an empty cluster for the data that a restore will load. No shard splits
//! during a restore, and a later split needs twice the shard's size on each disk.
//!
//! These are the splits of an operator, so they leave no minimum behind. The restore works without
//! them too, so a failure is only a warning.

use super::loader::read_progress;
use super::serves_no_keys;
use crate::record::STATUS_PATH;
use anyhow::{anyhow, bail};
use flotilla_client::{ClientError, Method, Request};
use flotilla_console::failover::Failover;
use flotilla_console::output::warn;
use flotilla_feed::{Phase, SlotSizes};
use flotilla_protocol::status::{ClusterStatus, ShardStatus};
use flotilla_types::{ByteSize, Slots};
use std::time::{Duration, Instant};

/// From about here on, the cluster raises its size limit with the data.
const SHARDS_MAX: usize = 512;
const PARALLEL_SPLITS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A new cluster places its replicas in this time. It refuses splits while a node is down.
const STALL_TIME_MAX: Duration = Duration::from_secs(20);
const ADVICE: &str = "before a restore of more than a few GiB, run `flotilla cluster split --total \
     N`, with about two shards per GiB";

pub(super) fn warn_of_unknown_size(limit: ByteSize) {
    if limit.0 > 0 {
        warn(format!("the size of a backup in a pipe is unknown, so no shard splits: {ADVICE}"));
    }
}

/// Does nothing if the cluster has keys, or if a restore has begun.
pub(super) async fn split_if_empty(nodes: &Failover, sizes: &SlotSizes, limit: ByteSize) {
    if limit.0 == 0 || sizes.choose_split(Slots::ALL, limit.0).is_none() {
        return;
    }
    let mut nodes = nodes.fork();
    let attempt = async {
        let has_begun =
            read_progress(&mut nodes).await?.is_some_and(|own| own.phase != Phase::Done);
        if !has_begun && serves_no_keys(nodes.client()).await {
            split(&nodes, sizes, limit).await?;
        }
        anyhow::Ok(())
    };
    if let Err(error) = attempt.await {
        warn(format!("the restore continues without further splits: {error:#}; {ADVICE}"));
    }
}

/// Each round follows from the status alone, so a second attempt continues the first.
async fn split(nodes: &Failover, sizes: &SlotSizes, limit: ByteSize) -> anyhow::Result<()> {
    let mut shards_fewest = usize::MAX;
    let mut shards_reached = 0;
    let mut progressed_at = Instant::now();
    let mut obstacle = anyhow!("a split or a merge does not end");
    let mut has_begun = false;
    while progressed_at.elapsed() < STALL_TIME_MAX {
        let response = match nodes.send_once(&Request::new(Method::GET, STATUS_PATH)).await {
            Ok(response) => response,
            Err(error) => {
                obstacle = obstacle_of(error)?;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        let status = ClusterStatus::from_json(&response.body)?;
        // Earlier merges may first lower the number.
        if !(shards_fewest..=shards_reached).contains(&status.shards.len()) {
            shards_fewest = shards_fewest.min(status.shards.len());
            shards_reached = status.shards.len();
            progressed_at = Instant::now();
        }
        let requests: Vec<Request> = status
            .shards
            .iter()
            .filter_map(|shard| split_request(shard, sizes, limit))
            .take(PARALLEL_SPLITS_MAX.min(SHARDS_MAX.saturating_sub(status.shards.len())))
            .collect();
        let are_merges_due = (1..status.shards_total).contains(&status.shards_planned);
        if requests.is_empty() && status.migrations.is_empty() && !are_merges_due {
            return Ok(());
        }
        if !requests.is_empty() && !std::mem::replace(&mut has_begun, true) {
            warn(format!("splitting the empty shards first, so that each gets at most {limit}"));
        }
        for request in requests {
            if let Err(error) = nodes.send_once(&request).await {
                obstacle = obstacle_of(error)?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(obstacle)
}

/// Fails if another attempt cannot help.
fn obstacle_of(error: ClientError) -> anyhow::Result<anyhow::Error> {
    if matches!(&error, ClientError::Refused(response) if matches!(response.status, 401 | 403)) {
        bail!(error);
    }
    Ok(error.into())
}

/// It names the slot, so it is safe to repeat.
fn split_request(shard: &ShardStatus, sizes: &SlotSizes, limit: ByteSize) -> Option<Request> {
    let [start, last] = shard.slots;
    let slot = sizes.choose_split(Slots { start, end: last.saturating_add(1) }, limit.0)?;
    Some(Request::new(Method::POST, format!("/v1/shards/{}/split?slot={slot}", shard.id.0)))
}
