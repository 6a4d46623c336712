//! Lists, counts and deletes the keys of many shards. Each shard is seen at its own moment.
//!
//! A listener holds one permit while it lists or counts. A delete takes its own for each request,
//! because its writes continue if the operation is dropped.

use crate::{Admission, Gateway, PendingResult, TypedRequest, follow_slots, requests};
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES};
use flotilla_protocol::scan::{PageFill, ScanItem, ScanRequest};
use flotilla_types::{
    Change, IdMap, Instant, KeyRange, Mutation, MutationResult, Operation, OperationResult,
    Outcome, ShardId, Slots, Space, TransactionResult,
};
use futures_util::future::join_all;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

pub const PAGE_KEYS_MAX: u64 = 1_000;
const PAGE_BYTES_MAX: u32 = 1 << 20;
/// Shards that are counted in parallel.
const COUNTS_MAX: usize = 256;
/// Shards that are emptied in parallel.
const DELETES_MAX: usize = 4;

/// The time for an operation of many requests.
#[derive(Clone, Copy, Debug)]
pub enum TimeLimit {
    PerRequest(Duration),
    Until(Instant),
}

/// The keys of a range, page by page and without their values.
pub struct KeyPages<'a> {
    node: &'a dyn Gateway,
    limit: TimeLimit,
    fill: PageFill,
    rest: Option<KeyRange>,
}

/// The keys of one shard.
pub struct ShardCount {
    pub slots: Slots,
    known: Option<DatabaseCounts>,
}

/// A range that may be deleted only in part.
#[derive(Debug, PartialEq, Eq)]
pub struct PartialDelete {
    pub deleted: u64,
    /// Of the request that failed.
    pub failure: Failure,
}

impl PartialDelete {
    /// That of the whole range.
    pub fn outcome(&self) -> Outcome {
        if self.deleted > 0 { Outcome::Unknown } else { self.failure.outcome }
    }
}

impl TimeLimit {
    fn next_timeout(self, node: &dyn Gateway) -> Result<Duration, Failure> {
        let timeout = match self {
            TimeLimit::PerRequest(timeout) => timeout,
            TimeLimit::Until(deadline) => deadline.saturating_since(node.now()),
        };
        if timeout.is_zero() {
            return Err(Failure::not_applied(
                FailureReason::Timeout,
                "the request ran out of time",
            ));
        }
        Ok(timeout)
    }
}

impl<'a> KeyPages<'a> {
    pub fn new(node: &'a dyn Gateway, range: KeyRange, limit: TimeLimit) -> KeyPages<'a> {
        KeyPages { node, limit, fill: PageFill::Shares, rest: Some(range) }
    }

    pub fn in_slots(self, slots: Slots) -> KeyPages<'a> {
        KeyPages { fill: PageFill::Slots(slots), ..self }
    }

    pub fn has_more(&self) -> bool {
        self.rest.is_some()
    }

    /// At most `count` keys. `None` after the last page.
    pub async fn next(&mut self, count: u64) -> Result<Option<Vec<ScanItem>>, Failure> {
        let Some(range) = self.rest.clone() else { return Ok(None) };
        let scan = requests::scan(ScanRequest {
            range,
            reverse: false,
            keys_only: true,
            items_max: count.min(PAGE_KEYS_MAX) as u32,
            bytes_max: PAGE_BYTES_MAX,
            fill: self.fill,
        });
        let page = scan.send(self.node, self.limit.next_timeout(self.node)?).await?;
        self.rest = page.rest;
        Ok(Some(page.items))
    }

    pub async fn count(mut self) -> Result<u64, Failure> {
        let mut count = 0;
        while let Some(keys) = self.next(PAGE_KEYS_MAX).await? {
            count += keys.len() as u64;
        }
        Ok(count)
    }
}

/// Asks all shards for the number of their keys. The result has each slot once.
pub async fn count(node: &dyn Gateway, timeout: Duration) -> Result<Vec<ShardCount>, Failure> {
    follow_slots(node, timeout, async |time_left| {
        let shards: Vec<_> = node.slots().iter().collect();
        let ask = |&(shard, slots): &(ShardId, Slots)| {
            (slots, requests::count(shard, slots).send(node, time_left))
        };
        let mut counts = Vec::new();
        for shards in shards.chunks(COUNTS_MAX) {
            let sent: Vec<_> = shards.iter().map(ask).collect();
            for (slots, known) in sent {
                counts.push(ShardCount { slots, known: known.await? });
            }
        }
        Ok(counts)
    })
    .await
}

impl ShardCount {
    /// Lists the keys if the shard does not know their number.
    pub async fn keys_in(
        &self,
        database: Space,
        node: &dyn Gateway,
        limit: TimeLimit,
    ) -> Result<u64, Failure> {
        if let Some(counts) = self.known {
            return Ok(counts[usize::from(database.number())]);
        }
        KeyPages::new(node, KeyRange::all(database), limit).in_slots(self.slots).count().await
    }
}

/// Returns the number of deleted keys. It is not atomic.
pub async fn delete_range(
    node: &dyn Gateway,
    admission: &Arc<Admission>,
    range: KeyRange,
    limit: TimeLimit,
) -> Result<u64, PartialDelete> {
    let mut deleted = 0;
    let pages = KeyPages::new(node, range, limit);
    let Err(failure) = delete_pages(pages, admission, &mut deleted).await else {
        return Ok(deleted);
    };
    Err(PartialDelete { deleted, failure })
}

/// Those of the ranges that may have keys. It reads them together.
pub async fn occupied(
    node: &dyn Gateway,
    ranges: Vec<KeyRange>,
    limit: TimeLimit,
) -> Vec<KeyRange> {
    if ranges.len() == 1 {
        return ranges;
    }
    let probe = async |range: KeyRange| {
        let mut pages = KeyPages::new(node, range.clone(), limit);
        let has_none = pages.next(1).await.is_ok_and(|keys| keys.unwrap_or_default().is_empty());
        (!has_none || pages.has_more()).then_some(range)
    };
    join_all(ranges.into_iter().map(probe)).await.into_iter().flatten().collect()
}

/// Like [`delete_range`], for very many keys: each request has a whole page of one shard, and no
/// shard waits for another.
pub async fn delete_by_shard(
    node: &dyn Gateway,
    admission: &Arc<Admission>,
    range: KeyRange,
    limit: TimeLimit,
) -> Result<(), Failure> {
    let pages = || KeyPages::new(node, range.clone(), limit);
    let mut probe = pages();
    let is_empty = probe.next(PAGE_KEYS_MAX).await?.is_none_or(|keys| keys.is_empty());
    if is_empty && !probe.has_more() {
        return Ok(());
    }
    if probe.has_more() {
        let unvisited = RefCell::new(Vec::from_iter(node.slots().iter().map(|(_, slots)| slots)));
        let next = || unvisited.borrow_mut().pop();
        let work = async |_| {
            while let Some(slots) = next() {
                delete_pages(pages().in_slots(slots), admission, &mut 0).await?;
            }
            Ok::<(), Failure>(())
        };
        let results = join_all((0..DELETES_MAX).map(work)).await;
        let failures = results.into_iter().filter_map(Result::err);
        let is_final = |failure: &Failure| {
            failure.reason != FailureReason::Overloaded || failure.outcome == Outcome::Unknown
        };
        match failures.max_by_key(is_final) {
            None => return Ok(()),
            Some(failure) if is_final(&failure) => return Err(failure),
            // One page at a time needs less memory.
            Some(_) => {}
        }
    }
    delete_pages(pages(), admission, &mut 0).await
}

async fn delete_pages(
    mut pages: KeyPages<'_>,
    admission: &Arc<Admission>,
    deleted: &mut u64,
) -> Result<(), Failure> {
    let node = pages.node;
    while pages.has_more() {
        let permit = admission.admit()?;
        let items = pages.next(PAGE_KEYS_MAX).await?.unwrap_or_default();
        drop(permit);
        let mut unsent = deletes_by_shard(items, node);
        while !unsent.is_empty() {
            let timeout = pages.limit.next_timeout(node)?;
            let mut sent = Vec::new();
            while let Some(deletes) = unsent.pop_front() {
                // As a large request, it would fail while clients upload large values.
                match admission.admit_bytes(deletes.request().bytes().min(LARGE_REQUEST_BYTES)) {
                    Ok(permit) => sent.push(deletes.send_admitted(node, permit, timeout)),
                    Err(failure) if sent.is_empty() => return Err(failure),
                    // The deletes in flight will return their permits.
                    Err(_) => {
                        unsent.push_front(deletes);
                        break;
                    }
                }
            }
            await_deletes(sent, deleted).await?;
        }
    }
    Ok(())
}

fn deletes_by_shard(
    items: Vec<ScanItem>,
    node: &dyn Gateway,
) -> VecDeque<TypedRequest<TransactionResult>> {
    let slots = node.slots();
    let mut by_shard = IdMap::<ShardId, Vec<Operation>>::new();
    for ScanItem { key, .. } in items {
        let deletes = by_shard.entry(slots.shard_of(&key)).or_default();
        deletes.push(Operation::Write(Mutation::new(key, Change::Delete)));
    }
    by_shard.into_values().map(requests::run).collect()
}

/// After a failure, the other deletes must still be counted.
async fn await_deletes(
    sent: Vec<PendingResult<TransactionResult>>,
    deleted: &mut u64,
) -> Result<(), Failure> {
    let mut failures = Vec::new();
    for result in sent {
        match result.await {
            Ok(result) => *deleted += count_deleted(&result.results),
            Err(failure) => failures.push(failure),
        }
    }
    let worst = failures.into_iter().max_by_key(|failure| failure.outcome == Outcome::Unknown);
    worst.map_or(Ok(()), Err)
}

fn count_deleted(results: &[OperationResult]) -> u64 {
    let deleted = OperationResult::Written(MutationResult::Deleted { deleted: true });
    results.iter().filter(|result| **result == deleted).count() as u64
}
