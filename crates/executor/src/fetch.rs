//! Reads rows and lists of keys from their leaders.

use crate::allowance::Permit;
use flotilla_commands::{KeyList, KeyQuery, limit_text};
use flotilla_gateway::requests::Row;
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::scan::{PageFill, ScanPage, ScanRequest};
use flotilla_types::{Instant, Key, KeyRange, Operation, OperationResult, Stored};
use std::collections::{BTreeMap, BTreeSet};

/// The memory of a row besides its key and value.
pub(crate) const ROW_BYTES: usize = 192;
/// The memory of the longest pattern. A script can list the keys of any number of them.
const QUERY_BYTES: usize = 32 << 10;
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
    permit: &mut Permit,
    deadline: Instant,
) -> Result<Fetched, Failure> {
    let held_bytes = permit.bytes();
    let keys = Vec::from_iter(keys);
    let mut fetched = Fetched::default();
    let mut parts = vec![&keys[..]];
    while let Some(part) = parts.pop() {
        if fetched.bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        permit.resize(held_bytes + fetched.bytes)?;
        match rows_at_once(node, part, deadline).await {
            Ok(rows) => {
                for (key, stored) in part.iter().zip(rows) {
                    fetched.add(key, stored);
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

/// Returns the matching keys and their memory, by which `permit` grows.
pub(crate) async fn list(
    node: &dyn Gateway,
    query: KeyQuery,
    bytes_max: usize,
    permit: &mut Permit,
    deadline: Instant,
) -> Result<(KeyList, usize), Failure> {
    let held_bytes = permit.bytes();
    let mut keys = Vec::new();
    let mut bytes = QUERY_BYTES;
    let mut rest = Some(query.pattern.range().in_space(query.space));
    while let Some(range) = rest {
        let page = scan(node, key_scan(range, PageFill::Whole), deadline).await?;
        for item in page.items.iter().filter(|item| query.matches(&item.key)) {
            bytes += size_of::<Key>() + item.bytes();
            keys.push((item.key.unshared(), item.tag.value_type));
        }
        if bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        permit.resize(held_bytes + bytes)?;
        rest = page.rest;
    }
    Ok((KeyList::new(query, keys), bytes))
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
    Failure::not_applied(FailureReason::TooLarge, limit_text("reads", bytes_max))
}
