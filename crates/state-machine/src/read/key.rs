//! Reads single keys, on any thread.
//!
//! Reads of several rows use a view of the store. So they never mix the chunks of two values, and
//! never see part of a batch.
//!
//! The caller passes the current generation. During the read, a snapshot may replace that
//! generation, the replica may be removed, or the key may move. Then rows are missing. So a caller
//! that finds no key must check [`is_current`].

use super::chunk_rows::ChunkRows;
use crate::format::rows::decode_head;
use crate::format::state::ReplicaState;
use crate::maintenance::load::decode_state;
use bytes::Bytes;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowPrefix};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{Key, KeyHead, LogIndex, ReplicaKey, Stored, Term, Timestamp, Version};

/// The state of a key.
pub enum Found {
    Absent,
    Value(KeyHead, Bytes),
    /// The value was not read, because it has this many bytes.
    TooLong(usize),
}

/// `None` if the key does not exist at the stored clock of the shard.
pub fn get<S: StateStore>(
    store: &S,
    replica: ReplicaKey,
    row_prefix: RowPrefix,
    key: &Key,
) -> Result<Option<(Version, Bytes)>, StoreError> {
    let clock = state_of(|key| store.get(key), replica, row_prefix.generation)?
        .map_or(Timestamp(0), |state| state.clock);
    Ok(get_at(store, row_prefix, key, clock)?.map(|(head, value)| (head.version, value)))
}

/// `None` if the key does not exist, or has expired at `clock`.
pub fn get_at<S: StateStore>(
    store: &S,
    row_prefix: RowPrefix,
    key: &Key,
    clock: Timestamp,
) -> Result<Option<(KeyHead, Bytes)>, StoreError> {
    Ok(match find(store, row_prefix, key, clock, usize::MAX)? {
        Found::Value(head, value) => Some((head, value)),
        Found::Absent => None,
        Found::TooLong(_) => unreachable!("there is no limit"),
    })
}

/// Like [`get_at`], but reads at most `chunk_bytes_max` bytes of chunks.
pub fn find<S: StateStore>(
    store: &S,
    row_prefix: RowPrefix,
    key: &Key,
    clock: Timestamp,
    chunk_bytes_max: usize,
) -> Result<Found, StoreError> {
    let row_key = row_prefix.key_row(key.space(), key.as_bytes());
    match decode(&row_key, store.get(&row_key)?, clock, chunk_bytes_max)? {
        Found::Value(head, _) if head.chunks > 0 => {}
        found => return Ok(found),
    }
    let view = store.view()?;
    match decode(&row_key, view.get(&row_key)?, clock, chunk_bytes_max)? {
        Found::Value(head, _) if head.chunks > 0 => {
            Ok(Found::Value(head, read_chunks(&view, row_prefix, key, head)?))
        }
        found => Ok(found),
    }
}

/// Like [`find`], but never reads a table. `None` if a row is damaged or not in memory.
pub fn find_cached<S: StateStore>(
    store: &S,
    row_prefix: RowPrefix,
    key: &Key,
    clock: Timestamp,
    chunk_bytes_max: usize,
) -> Option<Found> {
    let row_key = row_prefix.key_row(key.space(), key.as_bytes());
    match decode(&row_key, store.get_cached(&row_key)?, clock, chunk_bytes_max).ok()? {
        Found::Value(head, _) if head.chunks > 0 => {
            // No view is needed: after a concurrent write, the versions of the chunks do not match.
            let get = |row_key: &[u8]| Ok(store.get_cached(row_key).flatten());
            Some(Found::Value(head, join_chunks(get, row_prefix, key, head).ok()?))
        }
        found => Some(found),
    }
}

/// Whether a read that ended before this call can have missed no row of the key.
pub fn is_current<S: StateStore>(
    store: &S,
    replica: ReplicaKey,
    generation: u32,
    key: &Key,
) -> Result<bool, StoreError> {
    Ok(state_of(|key| store.get(key), replica, generation)?
        .is_some_and(|state| state.ownership.keeps(key)))
}

/// Like [`is_current`], but also false if the state is damaged or not in memory.
pub fn is_current_cached<S: StateStore>(
    store: &S,
    replica: ReplicaKey,
    generation: u32,
    key: &Key,
) -> bool {
    let state = state_of(|key| Ok(store.get_cached(key).flatten()), replica, generation);
    matches!(state, Ok(Some(state)) if state.ownership.keeps(key))
}

/// The last applied entry. `None` if the generation is not current, or the state is not in memory.
pub fn applied_cached<S: StateStore>(
    store: &S,
    replica: ReplicaKey,
    generation: u32,
) -> Option<(LogIndex, Term)> {
    let state = state_of(|key| Ok(store.get_cached(key).flatten()), replica, generation);
    Some(state.ok()??.applied)
}

/// The shard's clock if the generation is current in this view. Then the view contains all of its
/// rows.
pub(crate) fn clock_if_current(
    view: &dyn StoreView,
    replica: ReplicaKey,
    generation: u32,
) -> Result<Option<Timestamp>, StoreError> {
    Ok(state_of(|key| view.get(key), replica, generation)?.map(|state| state.clock))
}

fn state_of(
    get: impl FnOnce(&[u8]) -> Result<Option<Bytes>, StoreError>,
    replica: ReplicaKey,
    generation: u32,
) -> Result<Option<ReplicaState>, StoreError> {
    let key = layout::state_key(replica);
    let Some(row) = get(&key)? else { return Ok(None) };
    let state = decode_state(&key, &row).map_err(StoreError::Damaged)?;
    Ok((state.generation == generation).then_some(state))
}

/// Decodes a key row, even if it has expired. A value in chunks is not loaded.
pub fn decode_stored(row_key: &[u8], row: Bytes) -> Result<Stored, StoreError> {
    let (head, value) = decode_head(&row_key[GENERATION_PREFIX_BYTES..], row)?;
    Ok(Stored::new(head, value))
}

/// Decodes a key row. A value in chunks is still empty.
fn decode(
    row_key: &[u8],
    row: Option<Bytes>,
    clock: Timestamp,
    chunk_bytes_max: usize,
) -> Result<Found, StoreError> {
    let Some(row) = row else { return Ok(Found::Absent) };
    let (head, inline) = decode_head(&row_key[GENERATION_PREFIX_BYTES..], row)?;
    if head.is_expired(clock) {
        return Ok(Found::Absent);
    }
    let bytes = head.value_bytes as usize;
    if head.chunks > 0 && bytes > chunk_bytes_max {
        return Ok(Found::TooLong(bytes));
    }
    Ok(Found::Value(head, inline))
}

pub(crate) fn read_chunks(
    view: &dyn StoreView,
    row_prefix: RowPrefix,
    key: &Key,
    head: KeyHead,
) -> Result<Bytes, StoreError> {
    join_chunks(|row_key| view.get(row_key), row_prefix, key, head)
}

fn join_chunks(
    get: impl Fn(&[u8]) -> Result<Option<Bytes>, StoreError>,
    row_prefix: RowPrefix,
    key: &Key,
    head: KeyHead,
) -> Result<Bytes, StoreError> {
    let mut value = Vec::with_capacity(head.value_bytes as usize);
    let rows = ChunkRows { get, row_prefix, key, head };
    rows.read_all(|chunk| value.extend_from_slice(&chunk.bytes))?;
    Ok(value.into())
}
