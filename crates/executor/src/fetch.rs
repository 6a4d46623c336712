//! Reads rows and lists of keys from their leaders.

use crate::pools::CallPermit;
use flotilla_commands::limit_text;
use flotilla_gateway::requests::{LimitedRows, Row};
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_protocol::scan::{PageFill, ScanPage, ScanRequest};
use flotilla_protocol::terms::Terms;
use flotilla_types::{
    IdMap, Instant, Key, KeyRange, Operation, OperationResult, ShardId, Stored, Transaction,
};
use futures_util::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The memory of a row besides its key and value.
pub(crate) const ROW_BYTES: usize = 192;
/// More rows are read in parts, so that no request holds up a shard.
pub(crate) const PART_KEYS_MAX: usize = 4096;
const PEEK_KEYS_MAX: usize = 256;
/// The space for the values of a shard in a peek: at least, and for each key.
const PEEK_BYTES_MIN: usize = 16 << 10;
const PEEK_ROW_BYTES: usize = 4 << 10;
/// The second thread does not wait longer for a leader, because other calls need the thread.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Matching a pattern holds up the thread, so the pages of a list are small.
const SCAN_BYTES_MAX: u32 = 128 << 10;
const SCAN_ITEMS_MAX: u32 = 1000;

#[derive(Default)]
pub(crate) struct Fetched {
    /// The values hold no memory of the node's replies.
    pub(crate) rows: BTreeMap<Key, Option<Stored>>,
    pub(crate) bytes: usize,
    /// Whether the rows were not read as of one moment.
    pub(crate) is_split: bool,
}

impl Fetched {
    pub(crate) fn get(&self, key: &Key) -> Option<&Stored> {
        self.rows.get(key)?.as_ref()
    }

    pub(crate) fn add_all(&mut self, keys: &[Key], results: Vec<OperationResult>) {
        for (key, result) in keys.iter().zip(results) {
            self.add(key, stored_of(result));
        }
    }

    pub(crate) fn add(&mut self, key: &Key, stored: Option<Stored>) {
        self.bytes += row_bytes(key, stored.as_ref());
        self.rows.insert(key.clone(), stored.map(unshared));
    }
}

pub(crate) fn row_bytes(key: &Key, stored: Option<&Stored>) -> usize {
    ROW_BYTES + key.as_bytes().len() + stored.map_or(0, |stored| stored.value.len())
}

/// A value may be a slice of a much larger buffer.
pub(crate) fn unshared(stored: Stored) -> Stored {
    Stored { value: stored.value.to_vec().into(), ..stored }
}

/// The result of a get.
fn stored_of(result: OperationResult) -> Option<Stored> {
    Row::of(result).map(Row::into_stored)
}

/// Reads the keys as of one moment.
pub(crate) async fn rows_at_once(
    node: &dyn Gateway,
    keys: &[Key],
    deadline: Instant,
) -> Result<Vec<Option<Stored>>, Failure> {
    read_with(Terms::default(), node, keys, deadline).await
}

pub(crate) async fn read_with(
    terms: Terms,
    node: &dyn Gateway,
    keys: &[Key],
    deadline: Instant,
) -> Result<Vec<Option<Stored>>, Failure> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let gets = keys.iter().cloned().map(Operation::Get).collect();
    let gets = if keys.len() > 1 || terms.value_bytes_max.is_some() {
        requests::transact(Transaction::of(gets)).with_terms(terms)
    } else {
        requests::run(gets)
    };
    let result = gets.send(node, deadline - node.now()).await?;
    Ok(result.results.into_iter().map(stored_of).collect())
}

/// Like [`rows_at_once`], but it splits a read whose result is too large, or whose keys are busy.
/// `permit` grows by the rows that it holds while it waits for more.
pub(crate) async fn rows(
    node: &dyn Gateway,
    keys: BTreeSet<Key>,
    bytes_max: usize,
    permit: &mut CallPermit,
    deadline: Instant,
) -> Result<Fetched, Failure> {
    chosen_rows(node, keys, |_, _| true, bytes_max, permit, deadline).await
}

/// Like [`rows`], but it keeps only those that are needed.
pub(crate) async fn chosen_rows(
    node: &dyn Gateway,
    keys: BTreeSet<Key>,
    is_needed: impl Fn(&Key, Option<&Stored>) -> bool,
    bytes_max: usize,
    permit: &mut CallPermit,
    deadline: Instant,
) -> Result<Fetched, Failure> {
    let held_bytes = permit.bytes();
    let slots = node.slots();
    let mut keys = Vec::from_iter(keys);
    keys.sort_by_cached_key(|key| slots.shard_of(key));
    let mut fetched = Fetched::default();
    let mut parts = Vec::from_iter(keys.chunks(PART_KEYS_MAX));
    fetched.is_split = parts.len() > 1;
    while let Some(part) = parts.pop() {
        if fetched.bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        permit.resize(held_bytes + fetched.bytes)?;
        // A read that reserves its keys could wait for the reservation of its own call.
        match read_with(Terms::of_try(), node, part, deadline).await {
            Ok(rows) => {
                for (key, stored) in part.iter().zip(rows) {
                    if is_needed(key, stored.as_ref()) {
                        fetched.add(key, stored);
                    }
                }
            }
            Err(failure) if failure.reason == FailureReason::TooLarge && part.len() > 1 => {
                fetched.is_split = true;
                parts.extend(part.chunks(part.len().div_ceil(2)));
            }
            Err(failure) if failure.cause() == Some(Cause::KeysInUse) && node.now() < deadline => {
                fetched.is_split = true;
                parts.extend(part.chunk_by(|a, b| slots.shard_of(a) == slots.shard_of(b)));
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(fetched)
}

/// Reads a few small rows in one round trip, while other calls wait for their keys. They may be
/// stale. `None` if they must be read with [`rows`].
pub(crate) async fn peek(
    node: &dyn Gateway,
    keys: &BTreeSet<Key>,
    permit: &CallPermit,
    deadline: Instant,
) -> Option<Fetched> {
    if keys.len() > PEEK_KEYS_MAX {
        return None;
    }
    let shards = by_shard(node, keys);
    let space_of = |keys: &Vec<Key>| PEEK_BYTES_MIN.max(keys.len() * PEEK_ROW_BYTES);
    let _space = permit.reserve_more(shards.values().map(space_of).sum())?;
    let send = |(shard, keys): (&ShardId, &Vec<Key>)| {
        let bytes_max = space_of(keys) as u32;
        requests::peek(*shard, keys.clone(), bytes_max).send(node, deadline - node.now())
    };
    let answers = try_join_all(shards.iter().map(send)).await;
    let mut fetched = Fetched { is_split: true, ..Fetched::default() };
    for (keys, answer) in shards.values().zip(answers.ok()?) {
        let LimitedRows::Read(results) = answer else { return None };
        fetched.add_all(keys, results);
    }
    Some(fetched)
}

pub(crate) fn by_shard(node: &dyn Gateway, keys: &BTreeSet<Key>) -> IdMap<ShardId, Vec<Key>> {
    let slots = node.slots();
    let mut shards: IdMap<ShardId, Vec<Key>> = IdMap::new();
    for key in keys {
        shards.entry(slots.shard_of(key)).or_default().push(key.clone());
    }
    shards
}

/// Does the work of [`flotilla_commands::LocalStore::fetch`].
pub async fn first_rows(node: &dyn Gateway, mut keys: &[Key]) -> Option<Vec<Option<Stored>>> {
    loop {
        match rows_at_once(node, keys, node.now() + WAIT_MAX).await {
            Err(failure) if failure.reason == FailureReason::TooLarge && keys.len() > 1 => {
                keys = &keys[..keys.len().div_ceil(4)];
            }
            rows => return rows.ok(),
        }
    }
}

pub(crate) fn key_scan(range: KeyRange, fill: PageFill) -> ScanRequest {
    ScanRequest {
        range,
        reverse: false,
        keys_only: true,
        items_max: SCAN_ITEMS_MAX,
        bytes_max: SCAN_BYTES_MAX,
        fill,
    }
}

pub(crate) async fn scan(
    node: &dyn Gateway,
    request: ScanRequest,
    deadline: Instant,
) -> Result<ScanPage, Failure> {
    if node.now() >= deadline {
        let detail = "listing the keys took too long: begin the pattern with a longer prefix";
        return Err(Failure::not_applied(FailureReason::Timeout, detail));
    }
    requests::scan(request).send(node, deadline - node.now()).await
}

pub(crate) fn too_large(bytes_max: usize) -> Failure {
    Failure::not_applied(FailureReason::TooLarge, limit_text("fetches", bytes_max))
}
