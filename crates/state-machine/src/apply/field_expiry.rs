//! Finds the hashes with expired fields, in an index that has one row for each hash (decision 73).
//!
//! The state machine cannot change a collection, so the leader passes these keys to its executor.
//! The executor reports nothing: its write moves the row in the index. Until then, the key is
//! passed again with growing pauses.

use super::LoadedReplica;
use super::entry_applier::EntryApplier;
use super::expiry::DeadlineEntry;
use super::index_gap::IndexGap;
use bytes::Bytes;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{Key, KeyHead, Space, Timestamp};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The search pauses while the found keys have this much memory, times the limit factor.
const FOUND_BYTES_MAX: usize = 64 << 10;
/// The memory of a found key besides its name.
const KEY_BYTES: usize = 128;
const PAUSE_MS_MIN: u64 = 100;
const PAUSE_MS_MAX: u64 = 1_000;

/// The progress of the search. Invariant: `found` has all own rows before `unread`.
#[derive(Debug)]
pub(super) struct FieldSweep {
    /// `None` at the end of the index.
    unread: Option<Bound>,
    gap: IndexGap,
    found: BTreeMap<Key, Retry>,
    found_bytes: usize,
}

/// A position in the index. Without a key, it precedes all rows of its time.
type Bound = (Timestamp, Option<Key>);

#[derive(Debug)]
struct Retry {
    at: Timestamp,
    pause_ms: u64,
}

impl Default for FieldSweep {
    fn default() -> FieldSweep {
        FieldSweep {
            unread: Some((Timestamp(0), None)),
            gap: IndexGap::default(),
            found: BTreeMap::new(),
            found_bytes: 0,
        }
    }
}

impl FieldSweep {
    /// The keys to pass to the executor now.
    pub(super) fn take_due(&mut self, clock: Timestamp) -> Vec<Key> {
        let mut keys = Vec::new();
        for (key, retry) in self.found.iter_mut().filter(|(_, retry)| retry.at <= clock) {
            retry.at = Timestamp(clock.0.saturating_add(retry.pause_ms));
            retry.pause_ms = PAUSE_MS_MAX.min(2 * retry.pause_ms);
            keys.push(key.clone());
        }
        keys
    }

    pub(super) fn next_time(&self) -> Option<Timestamp> {
        let unread = self.unread.as_ref().map(|(time, _)| *time);
        self.found.values().map(|retry| retry.at).chain(unread).min()
    }

    fn note_found(&mut self, time: Timestamp, key: Key) {
        if !self.found.contains_key(&key) {
            self.found_bytes += KEY_BYTES + key.as_bytes().len();
            self.found.insert(key, Retry { at: time, pause_ms: PAUSE_MS_MIN });
        }
    }

    fn note_added(&mut self, time: Timestamp) {
        let searched = self.unread.as_ref().map_or(Timestamp(u64::MAX), |(unread, _)| *unread);
        self.gap.note_added(time, searched);
        if self.unread.as_ref().is_none_or(|(unread, _)| time <= *unread) {
            self.unread = Some((time, None));
        }
    }

    fn note_removed(&mut self, key: &Key) {
        if self.found.remove(key).is_some() {
            self.found_bytes -= KEY_BYTES + key.as_bytes().len();
        }
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Updates the index after a change of the key.
    #[inline]
    pub(super) fn index_fields(
        &mut self,
        key: &Key,
        before: Option<KeyHead>,
        after: Option<KeyHead>,
    ) {
        let old = before.and_then(|head| head.purge_time());
        let new = after.and_then(|head| head.purge_time());
        if old == new {
            return;
        }
        if let Some(time) = old {
            self.delete_row(RowKind::FieldExpiry, &index_rest(time, key));
            self.loaded.expiry.fields.note_removed(key);
        }
        if let Some(time) = new {
            self.put_row(RowKind::FieldExpiry, &index_rest(time, key), &[]);
            self.loaded.expiry.fields.note_added(time);
            self.loaded.expiry.note_written(time);
        }
    }
}

impl LoadedReplica {
    /// Adds to the found keys those that are due at this clock, as far as they fit.
    pub(super) fn search_hashes<S: StateStore>(
        &mut self,
        store: &S,
        clock: Timestamp,
    ) -> Result<(), StoreError> {
        self.search_until_gap(store, clock)?;
        let sweep = &mut self.expiry.fields;
        if sweep.unread.is_none()
            && let Some(time) = sweep.gap.skip()
            && time < Timestamp(u64::MAX)
        {
            sweep.unread = Some((time, None));
            self.search_until_gap(store, clock)?;
        }
        Ok(())
    }

    fn search_until_gap<S: StateStore>(
        &mut self,
        store: &S,
        clock: Timestamp,
    ) -> Result<(), StoreError> {
        let sweep = &mut self.expiry.fields;
        let Some((time, key)) = sweep.unread.as_ref().filter(|(time, _)| *time <= clock) else {
            return Ok(());
        };
        let mut from = [&self.prefix[..], &[RowKind::FieldExpiry as u8]].concat();
        let end = sweep.gap.end_of_scan(&from);
        match key {
            Some(key) => from.extend(index_rest(*time, key)),
            None => from.extend(time.0.to_be_bytes()),
        }
        let mut unread = None;
        let mut read_bytes = 0;
        let bytes_max = self.limit_factor.times(FOUND_BYTES_MAX);
        store.view()?.try_scan(&from, &end, &mut |row_key, row| {
            let (time, key) = read_row(&row_key[GENERATION_PREFIX_BYTES..], row)?;
            // Foreign rows count only as read.
            if time > clock || sweep.found_bytes.max(read_bytes) >= bytes_max {
                unread = Some((time, Some(key)));
                return Ok(ControlFlow::Break(()));
            }
            read_bytes += row_key.len();
            if self.state.ownership.owns(&key) {
                sweep.note_found(time, key);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        sweep.unread = unread;
        Ok(())
    }
}

/// The relative key of an index row, without its kind.
pub(crate) fn index_rest(time: Timestamp, key: &Key) -> Vec<u8> {
    [&time.0.to_be_bytes()[..], &[key.space().number()], key.as_bytes()].concat()
}

pub(crate) fn read_row(relative_key: &[u8], row: &[u8]) -> Result<DeadlineEntry, StoreError> {
    layout::verify(relative_key, row)?;
    parse_rest(&relative_key[1..]).ok_or_else(|| {
        StoreError::Damaged(format!("invalid deadline row \"{}\"", relative_key.escape_ascii()))
    })
}

fn parse_rest(rest: &[u8]) -> Option<DeadlineEntry> {
    let (time, [space, name @ ..]) = rest.split_first_chunk()? else { return None };
    let key = Key::in_space(Space::database(*space)?, Bytes::copy_from_slice(name)).ok()?;
    Some((Timestamp(u64::from_be_bytes(*time)), key))
}
