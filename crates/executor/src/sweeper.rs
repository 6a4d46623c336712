//! Deletes the pages that no head refers to.
//!
//! The state machine leaves a marker for each removed head, and a large range removal leaves one
//! for the pages that it has detached. The leader of the marker's shard sweeps. The marker is
//! deleted last, so any leader can continue.

use crate::fetch::{key_scan, rows_at_once, scan};
use crate::{Host, Stats, stats};
use flotilla_commands::{DetachedPages, SweepStep};
use flotilla_gateway::requests;
use flotilla_protocol::request::Failure;
use flotilla_protocol::scan::{PageFill, ScanItem, ScanRequest};
use flotilla_types::{
    Change, Check, Expected, IdMap, Key, KeyRange, Mutation, Operation, Pages, Purpose, ShardId,
    Slots, Transaction, planted_bug,
};
use futures_util::future::{Either, join_all, select};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Markers that are swept at the same time, so that their entries share syncs.
const PARALLEL_MARKERS: u32 = 8;

/// Never returns.
pub(crate) async fn sweep(host: &dyn Host, stats: &Stats) {
    let mut failed = IdMap::new();
    let mut garbage = host.garbage();
    loop {
        let retry = if failed.is_empty() {
            Box::pin(std::future::pending())
        } else {
            host.sleep_until(host.now() + RETRY_DELAY)
        };
        let mut found = Vec::new();
        if let Either::Left((shards, _)) = select(&mut garbage, retry).await {
            found = shards;
            garbage = host.garbage();
        }
        // A shard that fails must not stop its neighbors again.
        let failed_again =
            Vec::from_iter(found.extract_if(.., |(shard, _)| failed.contains_key(shard)));
        failed.extend(failed_again);
        let alone = std::mem::take(&mut failed).into_iter().map(|shard| vec![shard]);
        for run in runs_of_neighbors(found).into_iter().chain(alone) {
            let slots = Slots { start: run[0].1.start, end: run[run.len() - 1].1.end };
            if sweep_slots(host, slots, stats).await.is_ok() {
                continue;
            }
            for (shard, slots) in run.into_iter().filter(|(shard, _)| host.leads(*shard)) {
                failed.insert(shard, host.slots().slots_of(shard).unwrap_or(slots));
            }
        }
    }
}

/// Neighbors share their scans. Otherwise the leader of many shards would wait two round trips for
/// each, although most have no marker.
fn runs_of_neighbors(mut shards: Vec<(ShardId, Slots)>) -> Vec<Vec<(ShardId, Slots)>> {
    shards.sort_by_key(|(_, slots)| slots.start);
    shards.dedup();
    shards.chunk_by(|(_, low), (_, high)| low.end == high.start).map(<[_]>::to_vec).collect()
}

/// A marker that fails does not stop the others: its pages may be in another shard.
async fn sweep_slots(host: &dyn Host, slots: Slots, stats: &Stats) -> Result<(), Failure> {
    let mut result = Ok(());
    let mut ranges = Vec::from([Purpose::Detached, Purpose::Garbage].map(KeyRange::of_purpose));
    while let Some(range) = ranges.pop() {
        let request = ScanRequest {
            keys_only: false,
            items_max: PARALLEL_MARKERS,
            ..key_scan(range, PageFill::Slots(slots))
        };
        let page = scan(host, request, host.now() + TIMEOUT).await?;
        let sweeps = page.items.iter().map(|marker| sweep_marker(host, marker, stats));
        result = join_all(sweeps).await.into_iter().fold(result, Result::and);
        ranges.extend(page.rest);
    }
    result
}

async fn sweep_marker(host: &dyn Host, marker: &ScanItem, stats: &Stats) -> Result<(), Failure> {
    if marker.key.internal_name(Purpose::Detached).is_some() {
        sweep_detached(host, marker, stats).await
    } else {
        sweep_collection(host, marker, stats).await
    }
}

async fn sweep_collection(
    host: &dyn Host,
    marker: &ScanItem,
    stats: &Stats,
) -> Result<(), Failure> {
    let mut rest = marker.value.as_deref().and_then(Pages::decode).map(|pages| pages.range());
    while let Some(range) = rest {
        let page = scan(host, key_scan(range, PageFill::Whole), host.now() + TIMEOUT).await?;
        rest = page.rest;
        let mut keys: Vec<Key> = page.items.into_iter().map(|item| item.key).collect();
        if rest.is_none() {
            keys.push(marker.key.clone());
        }
        if !delete(host, marker, keys, stats).await? {
            break;
        }
    }
    Ok(())
}

async fn sweep_detached(host: &dyn Host, marker: &ScanItem, stats: &Stats) -> Result<(), Failure> {
    let value = marker.value.clone().unwrap_or_default();
    let Ok(mut detached) = DetachedPages::decode(&marker.key, &value) else { return Ok(()) };
    loop {
        match detached.next_step() {
            SweepStep::Read(keys) => {
                detached.handle_read(rows_at_once(host, &keys, host.now() + TIMEOUT).await?);
            }
            SweepStep::Delete(keys) => {
                if !delete(host, marker, keys, stats).await? {
                    return Ok(());
                }
            }
            SweepStep::Done => return Ok(()),
        }
    }
}

/// Returns whether the marker still existed.
async fn delete(
    host: &dyn Host,
    marker: &ScanItem,
    keys: Vec<Key>,
    stats: &Stats,
) -> Result<bool, Failure> {
    let page_count = keys.iter().filter(|key| **key != marker.key).count();
    let result = requests::transact(deletion(host, marker, keys)).send(host, TIMEOUT).await?;
    if result.succeeded {
        stats::add(&stats.swept_pages, page_count);
    }
    Ok(result.succeeded)
}

/// Without its check, a late transaction could delete pages that a restore has brought back.
fn deletion(host: &dyn Host, marker: &ScanItem, keys: Vec<Key>) -> Transaction {
    let delete = |key| Operation::Write(Mutation::new(key, Change::Delete));
    let mut transaction = Transaction::of(keys.into_iter().map(delete).collect());
    planted_bug!(host, SweepWithoutCheck, return transaction);
    let expected = Expected::Version(marker.version);
    transaction.checks.push(Check { key: marker.key.clone(), expected });
    transaction
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbors_share_a_run() {
        let shard = |id: u16| (ShardId(id.into()), Slots { start: 10 * id, end: 10 * id + 10 });
        let runs = runs_of_neighbors([4, 1, 0, 7, 2, 1, 5].map(shard).into());
        let expected = [&[0, 1, 2][..], &[4, 5], &[7]];
        assert_eq!(runs, expected.map(|run| Vec::from_iter(run.iter().copied().map(shard))));
    }
}
