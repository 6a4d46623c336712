//! Reads rows and lists of keys from their leaders.

use crate::pools::CallPermit;
use flotilla_commands::limit_text;
use flotilla_gateway::requests::Row;
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::scan::{PageFill, ScanPage, ScanRequest};
use flotilla_types::{Instant, Key, KeyRange, Operation, OperationResult, Stored};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The memory of a row besides its key and value.
pub(crate) const ROW_BYTES: usize = 192;
/// More rows are read in parts, so that no request holds up a shard.
pub(crate) const PART_KEYS_MAX: usize = 4096;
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
    /// Whether the rows were too large to be read as of one moment.
    pub(crate) is_split: bool,
}

impl Fetched {
    pub(crate) fn get(&self, key: &Key) -> Option<&Stored> {
        self.rows.get(key)?.as_ref()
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
pub(crate) fn stored_of(result: OperationResult) -> Option<Stored> {
    Row::of(result).map(Row::into_stored)
}

/// Reads the keys as of one moment.
pub(crate) async fn rows_at_once(
    node: &dyn Gateway,
    keys: &[Key],
    deadline: Instant,
) -> Result<Vec<Option<Stored>>, Failure> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let gets = requests::run(keys.iter().cloned().map(Operation::Get).collect());
    let result = gets.send(node, deadline - node.now()).await?;
    Ok(result.results.into_iter().map(stored_of).collect())
}

/// Like [`rows_at_once`], but it splits a read whose result is too large for a transaction.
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
    let keys = Vec::from_iter(keys);
    let mut fetched = Fetched::default();
    let mut parts = Vec::from_iter(keys.chunks(PART_KEYS_MAX));
    fetched.is_split = parts.len() > 1;
    while let Some(part) = parts.pop() {
        if fetched.bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        permit.resize(held_bytes + fetched.bytes)?;
        match rows_at_once(node, part, deadline).await {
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
            Err(failure) => return Err(failure),
        }
    }
    Ok(fetched)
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
