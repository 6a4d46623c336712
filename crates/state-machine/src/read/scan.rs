//! Reads a key range of several shards in order, each through its view of the store.
//!
//! It reads a few rows ahead in each shard and merges them. Values in chunks are read only when
//! their key is returned.

use super::budget::{Budget, ROW_BYTES};
use super::key::{clock_if_current, read_chunks};
use crate::format::rows::{parse_name, split_head};
use bytes::Bytes;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::scan::{ITEM_BYTES, ScanChunk, ScanItem, ScanRequest};
use flotilla_protocol::watch::Listed;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowPrefix};
use flotilla_storage::store::{StoreError, StoreView};
use flotilla_types::{
    GroupId, IdSet, Key, KeyHead, KeyRange, ReplicaKey, Slot, Slots, Space, Timestamp,
};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The fewest rows to read ahead in a shard.
const READ_AHEAD_ROWS_MIN: usize = 8;
/// The most bytes to read ahead in a shard, except for a single longer row.
const READ_AHEAD_BYTES: usize = 256 << 10;

/// The rows of a store at one moment.
#[derive(Clone)]
pub struct SharedView(pub Arc<dyn StoreView>);

impl fmt::Debug for SharedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedView")
    }
}

/// A scan of some shards on this node. All entries that were committed before the request are
/// applied.
#[derive(Clone, Debug)]
pub struct ScanJob {
    /// Returned with the result.
    pub part: u64,
    /// The replicas, and their rows at a moment without locks in the range.
    pub shards: Vec<(ReplicaKey, RowPrefix, Slots, SharedView)>,
    pub request: ScanRequest,
    /// The shards that leave out damaged keys.
    pub skipping: IdSet<GroupId>,
}

/// The result of a [`ScanJob`]: the items, and the groups whose replica was replaced meanwhile.
pub type Scanned = Result<(ScanChunk, Vec<GroupId>), (Failure, Option<ReplicaKey>)>;

/// If it fails, earlier results of the same scan must not be used either.
pub fn run_scan(job: &ScanJob) -> Scanned {
    let mut at = None;
    scan(job, &mut at).map_err(|error| {
        let detail = match at {
            Some(replica) => format!("cannot scan shard {}: {error}", replica.group),
            None => format!("cannot scan: {error}"),
        };
        let failure = Failure::not_applied(FailureReason::Damaged, detail);
        let damaged = if matches!(error, StoreError::Damaged(_)) { at } else { None };
        (failure, damaged)
    })
}

/// Sets `at` to the replica that is being read.
fn scan(
    job: &ScanJob,
    at: &mut Option<ReplicaKey>,
) -> Result<(ScanChunk, Vec<GroupId>), StoreError> {
    let mut replaced = Vec::new();
    let mut sources: Vec<Source> = Vec::new();
    for (replica, row_prefix, slots, SharedView(view)) in &job.shards {
        *at = Some(*replica);
        let skips_damage = job.skipping.contains(&replica.group);
        // Check in the same view: rows of an old generation may be partly deleted.
        match clock_if_current(&**view, *replica, row_prefix.generation)? {
            Some(clock) => sources.push(Source {
                clock,
                slots: *slots,
                skips_damage,
                ..Source::new(&**view, *replica, *row_prefix, &job.request.range)
            }),
            None => replaced.push(replica.group),
        }
    }
    let read_ahead = ReadAhead::of(job);
    Ok((merge(sources, &job.request, read_ahead, at)?, replaced))
}

/// Takes rows from all sources in key order, until the chunk is full.
fn merge(
    mut sources: Vec<Source>,
    request: &ScanRequest,
    read_ahead: ReadAhead,
    at: &mut Option<ReplicaKey>,
) -> Result<ScanChunk, StoreError> {
    // The next key of each source. No key belongs to two shards.
    let mut next: BTreeMap<Key, usize> = BTreeMap::new();
    for (number, source) in sources.iter_mut().enumerate() {
        *at = Some(source.replica);
        source.read_ahead(read_ahead)?;
        if let Some(row) = source.ahead.front() {
            next.insert(row.key.clone(), number);
        }
    }
    let mut chunk = ScanChunk::default();
    let mut bytes = 0;
    // The last source needs no place in the map.
    let mut only = None;
    while let Some(number) = only.take().or_else(|| {
        let (_, number) = if request.reverse { next.pop_last() } else { next.pop_first() }?;
        Some(number)
    }) {
        let source = &mut sources[number];
        let Some(row) = source.ahead.front() else { continue };
        let row_bytes = row.bytes(request);
        let is_full = chunk.items.len() >= request.items_max as usize
            || bytes + row_bytes > request.bytes_max as usize;
        if is_full && !chunk.items.is_empty() {
            chunk.more = true;
            break;
        }
        let Some(row) = source.ahead.pop_front() else { continue };
        *at = Some(source.replica);
        let Row { key, head, inline } = row;
        let value = match (request.keys_only, head.chunks) {
            (true, _) => Ok(None),
            (false, 0) => Ok(Some(inline)),
            (false, _) => read_chunks(source.view, source.row_prefix, &key, head).map(Some),
        };
        if !(source.skips_damage && matches!(value, Err(StoreError::Damaged(_)))) {
            bytes += row_bytes;
            chunk.items.push(ScanItem {
                key,
                version: head.version,
                tag: head.tag,
                value: value?,
                expires_at: head.deadline,
            });
        }
        if source.ahead.is_empty() {
            source.read_ahead(read_ahead)?;
        }
        match source.ahead.front() {
            Some(_) if next.is_empty() => only = Some(number),
            Some(row) => drop(next.insert(row.key.clone(), number)),
            None => {}
        }
    }
    Ok(chunk)
}

pub(crate) struct Row {
    pub(crate) key: Key,
    pub(crate) head: KeyHead,
    pub(crate) inline: Bytes,
}

/// The unread rows of one shard.
pub(crate) struct Source<'a> {
    view: &'a dyn StoreView,
    replica: ReplicaKey,
    row_prefix: RowPrefix,
    /// The shard's clock. Keys that have expired by then are skipped.
    clock: Timestamp,
    /// Rows of other slots are skipped.
    slots: Slots,
    space: Space,
    skips_damage: bool,
    /// The unread range, as keys of the store.
    from: Vec<u8>,
    to: Vec<u8>,
    ahead: VecDeque<Row>,
}

/// How far a scan reads ahead in each shard.
#[derive(Clone, Copy)]
struct ReadAhead {
    reverse: bool,
    keys_only: bool,
    rows_max: usize,
    bytes_max: usize,
}

impl ReadAhead {
    fn of(ScanJob { request, shards, .. }: &ScanJob) -> ReadAhead {
        let shards = shards.len().max(1);
        ReadAhead {
            reverse: request.reverse,
            keys_only: request.keys_only,
            rows_max: (request.items_max as usize / shards).max(READ_AHEAD_ROWS_MIN) + 1,
            bytes_max: (request.bytes_max as usize / shards).min(READ_AHEAD_BYTES),
        }
    }
}

impl Row {
    fn bytes(&self, request: &ScanRequest) -> usize {
        let value_bytes = if request.keys_only { 0 } else { self.head.value_bytes as usize };
        ITEM_BYTES + self.key.as_bytes().len() + value_bytes
    }
}

impl<'a> Source<'a> {
    pub(crate) fn new(
        view: &'a dyn StoreView,
        replica: ReplicaKey,
        row_prefix: RowPrefix,
        range: &KeyRange,
    ) -> Source<'a> {
        let row = |key: &[u8]| row_prefix.key_row(range.space, key);
        let to = range.end.as_ref().map_or_else(|| layout::prefix_end(&row(&[])), |end| row(end));
        Source {
            view,
            replica,
            row_prefix,
            clock: Timestamp(0),
            slots: Slots::ALL,
            space: range.space,
            skips_damage: false,
            from: row(&range.start),
            to,
            ahead: VecDeque::new(),
        }
    }

    /// Visits the rows of some slots until the budget is used. Skipped rows count too. `visit`
    /// returns the cost beyond the row itself.
    pub(crate) fn walk(
        &self,
        budget: &mut Budget,
        is_selected: impl Fn(Slot) -> bool,
        mut visit: impl FnMut(Row) -> Result<usize, StoreError>,
    ) -> Result<Listed, StoreError> {
        let mut listed = Listed::All;
        if self.from < self.to {
            self.view.try_scan(&self.from, &self.to, &mut |row_key, row| {
                let bytes = ROW_BYTES + row_key.len() + row.len();
                if is_selected(slot_of(self.space, row_key)) {
                    budget.note_visited(bytes + visit(read_row(row_key, row, false)?)?);
                } else {
                    budget.note_skipped(bytes);
                }
                if !budget.is_used() {
                    return Ok(ControlFlow::Continue(()));
                }
                listed = Listed::Through(read_key(row_key)?);
                Ok(ControlFlow::Break(()))
            })?;
        }
        Ok(listed)
    }

    /// Reads the next rows into `ahead`.
    fn read_ahead(&mut self, read_ahead: ReadAhead) -> Result<(), StoreError> {
        let ReadAhead { reverse, keys_only, rows_max, bytes_max } = read_ahead;
        let Source { view, clock, slots, .. } = *self;
        let ahead = &mut self.ahead;
        let mut failed = None;
        let mut bytes = 0;
        let mut last = None;
        let mut visit = |row_key: &[u8], row: &[u8]| {
            if !slots.contains(slot_of(self.space, row_key)) {
                return ControlFlow::Continue(());
            }
            match read_row(row_key, row, keys_only) {
                Ok(found) if found.head.is_expired(clock) => return ControlFlow::Continue(()),
                Ok(found) => ahead.push_back(found),
                Err(StoreError::Damaged(_)) if self.skips_damage => {
                    return ControlFlow::Continue(());
                }
                Err(error) => {
                    failed = Some(error);
                    return ControlFlow::Break(());
                }
            }
            bytes += row_key.len() + if keys_only { 0 } else { row.len() };
            if ahead.len() < rows_max && bytes < bytes_max {
                return ControlFlow::Continue(());
            }
            last = Some(row_key.to_vec());
            ControlFlow::Break(())
        };
        if reverse {
            view.scan_back(&self.from, &self.to, &mut visit)?
        } else {
            view.scan(&self.from, &self.to, &mut visit)?
        }
        if let Some(error) = failed {
            return Err(error);
        }
        match (last, reverse) {
            (Some(last), true) => self.to = last,
            (Some(last), false) => self.from = [&last[..], &[0]].concat(),
            (None, _) => self.from = self.to.clone(),
        }
        Ok(())
    }
}

fn read_row(row_key: &[u8], row: &[u8], keys_only: bool) -> Result<Row, StoreError> {
    let relative_key = &row_key[GENERATION_PREFIX_BYTES..];
    let (head, inline) = split_head(relative_key, layout::verify(relative_key, row)?)?;
    let inline = if keys_only { Bytes::new() } else { Bytes::copy_from_slice(inline) };
    Ok(Row { key: read_key(row_key)?, head, inline })
}

fn read_key(row_key: &[u8]) -> Result<Key, StoreError> {
    let relative_key = &row_key[GENERATION_PREFIX_BYTES..];
    let invalid = || format!("invalid key row \"{}\"", relative_key.escape_ascii());
    parse_name(relative_key[0], &relative_key[1..]).ok_or_else(|| StoreError::Damaged(invalid()))
}

fn slot_of(space: Space, row_key: &[u8]) -> Slot {
    let key_at = GENERATION_PREFIX_BYTES + 1 + usize::from(!space.is_default());
    Slot::in_space(space, &row_key[key_at..])
}
