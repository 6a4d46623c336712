//! Finds expired keys with an index of all deadlines.
//!
//! A key expires when the clock of its shard reaches the deadline. This clock is replicated and
//! only log entries advance it, so all replicas agree and a new leader cannot bring a key back.
//! From then on the key counts as missing, but its rows stay until the leader deletes them through
//! the log.
//!
//! [`Applier::find_expired`] continues where the last call stopped. Otherwise it would scan the
//! tombstones of deleted index rows again. This position is not stored: after a restart, the search
//! starts at the beginning.

use super::entry_applier::EntryApplier;
use super::field_expiry::FieldSweep;
use super::index_gap::IndexGap;
use super::{Applier, ApplyError, LoadedReplica};
use crate::format::rows::{name_of, parse_name};
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{Key, KeyHead, LimitFactor, ReplicaKey, Timestamp, planted_bug};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The most keys that one call finds. The [`LimitFactor`] raises it, and the next two limits.
const FOUND_MAX: usize = crate::format::entry::ENTRY_KEYS_MAX;
/// One call finds no more keys after this many bytes in keys and values.
const FOUND_BYTES_MAX: usize = 4 << 20;
/// The same for keys alone. They stay in memory until they are deleted.
const FOUND_KEY_BYTES_MAX: usize = 256 << 10;
const DEADLINE_BYTES: usize = 8;
/// Database 0 has its own index. The other spaces share one.
const INDEXES: [RowKind; 2] = [RowKind::Expiry, RowKind::SpaceExpiry];

/// A position in the index.
pub(crate) type DeadlineEntry = (Timestamp, Key);

/// The progress of the search. Invariant: `found` contains all deadlines before `from`, unless they
/// were passed over. The test `expired_keys_are_found_until_they_are_deleted` checks that.
#[derive(Debug, Default)]
pub(crate) struct ExpirySweep {
    /// For each of the [`INDEXES`].
    from: [Option<DeadlineEntry>; 2],
    gaps: [IndexGap; 2],
    /// Found, but not deleted yet.
    found: BTreeSet<DeadlineEntry>,
    /// The earliest deadline that the current job has set.
    pub(crate) soonest_written: Option<Timestamp>,
    pub(super) fields: FieldSweep,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiredKeys {
    /// A shard with many slots may need several entries to delete them.
    pub keys: Vec<Key>,
    /// The hashes that an executor should purge now.
    pub hashes: Vec<Key>,
    /// The earliest deadline after those of `keys`, or the next time for a purge.
    pub next: Option<Timestamp>,
}

/// What one search has read so far.
#[derive(Default)]
struct Searched {
    keys: usize,
    bytes: usize,
    key_bytes: usize,
    factor: LimitFactor,
}

impl Searched {
    fn is_full(&self) -> bool {
        self.keys >= self.factor.times(FOUND_MAX)
            || self.bytes >= self.factor.times(FOUND_BYTES_MAX)
            || self.key_bytes >= self.factor.times(FOUND_KEY_BYTES_MAX)
    }
}

impl ExpirySweep {
    /// The search skips foreign rows, so it starts over when the slots change.
    pub(crate) fn restart(&mut self) {
        *self = ExpirySweep { soonest_written: Some(Timestamp(0)), ..ExpirySweep::default() };
    }

    /// The relative key from which each index is worth reading. Tombstones precede it.
    pub(crate) fn index_starts(&self) -> [Vec<u8>; 2] {
        std::array::from_fn(|index| {
            let searched = self.from[index].as_ref().map_or(Timestamp(0), |place| place.0);
            let earliest = self.found.first().map_or(searched, |place| place.0.min(searched));
            [&[INDEXES[index] as u8][..], &earliest.0.to_be_bytes()].concat()
        })
    }

    fn note_added(&mut self, deadline: Timestamp, key: &Key) {
        let place = (deadline, key.clone());
        let index = index_of(key);
        let from = &mut self.from[index];
        self.gaps[index].note_added(deadline, from.as_ref().map_or(Timestamp(0), |from| from.0));
        if from.as_ref().is_some_and(|from| place < *from) {
            *from = Some((deadline, key.unshared()));
        }
        self.note_written(deadline);
    }

    pub(super) fn note_written(&mut self, deadline: Timestamp) {
        if self.soonest_written.is_none_or(|soonest| deadline < soonest) {
            self.soonest_written = Some(deadline);
        }
    }

    fn note_removed(&mut self, deadline: Timestamp, key: &Key) {
        if !self.found.is_empty() {
            self.found.remove(&(deadline, key.clone()));
        }
    }

    /// Continues the search at this time, unless it is already beyond it.
    fn skip_to(&mut self, index: usize, time: Timestamp) {
        let first_key = Key::new(&b"\0"[..]).expect("one byte is a valid key");
        self.from[index] = self.from[index].take().max(Some((time, first_key)));
    }
}

/// The relative key of an index row, without its kind.
fn index_rest(deadline: Timestamp, key: &Key) -> Vec<u8> {
    [&deadline.0.to_be_bytes(), &*name_of(key)].concat()
}

fn index_of(key: &Key) -> usize {
    usize::from(!key.space().is_default())
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Updates the index after a change of the key.
    pub(crate) fn index_deadline(
        &mut self,
        key: &Key,
        before: Option<KeyHead>,
        after: Option<KeyHead>,
    ) {
        self.index_fields(key, before, after);
        let kind = INDEXES[index_of(key)];
        let new_deadline = after.and_then(|head| head.end());
        if let Some(deadline) = before.and_then(|head| head.end()) {
            self.loaded.expiry.note_removed(deadline, key);
            if new_deadline != Some(deadline) {
                self.delete_row(kind, &index_rest(deadline, key));
            }
        }
        if let Some(deadline) = new_deadline
            && let Some(KeyHead { value_bytes, .. }) = after
        {
            self.put_row(kind, &index_rest(deadline, key), &value_bytes.to_le_bytes());
            self.loaded.expiry.note_added(deadline, key);
        }
    }
}

impl<S: StateStore> Applier<S> {
    /// Stops finding the keys that the shard's clock has passed, for a shard that cannot delete
    /// them. A restart finds them again.
    pub fn pass_over_expired(&mut self, replica: ReplicaKey) {
        let Some(LoadedReplica { state, expiry, .. }) = self.replicas.get_mut(&replica) else {
            return;
        };
        expiry.found.retain(|(deadline, _)| *deadline > state.clock);
        for index in 0..INDEXES.len() {
            expiry.skip_to(index, Timestamp(state.clock.0 + 1));
        }
    }

    /// Finds keys that have expired at this clock or at the shard's clock, earliest deadline first.
    /// Keys that are not deleted yet are found again. The inner error describes a damaged row.
    pub fn find_expired(
        &mut self,
        replica: ReplicaKey,
        clock: Timestamp,
    ) -> Result<Result<ExpiredKeys, String>, ApplyError> {
        self.check()?;
        let Some(loaded) =
            self.replicas.get_mut(&replica).filter(|loaded| loaded.stopped.is_none())
        else {
            return Ok(Ok(ExpiredKeys::default()));
        };
        let clock = clock.max(loaded.state.clock);
        let searched = loaded
            .search_hashes(&self.store, clock)
            .and_then(|()| loaded.search(&self.store, clock));
        let mut next = match searched {
            Ok(next) => next,
            Err(StoreError::Damaged(detail)) => return Ok(Err(detail)),
            Err(error) => {
                self.failed = true;
                return Err(error.into());
            }
        };
        let is_free = |key: &&Key| {
            planted_bug!(self.faults, KeyExpiresWhileLocked, return true);
            !loaded.state.transactions.is_locked(key)
        };
        let found = loaded.expiry.found.iter().map(|(_, key)| key);
        let keys_max = loaded.limit_factor.times(FOUND_MAX);
        let keys: Vec<Key> = found.filter(is_free).take(keys_max).cloned().collect();
        // Locked keys stay due.
        if keys.is_empty()
            && let Some((deadline, _)) = loaded.expiry.found.first()
        {
            next = Some(*deadline);
        }
        let hashes = loaded.expiry.fields.take_due(clock);
        let next = next.into_iter().chain(loaded.expiry.fields.next_time()).min();
        Ok(Ok(ExpiredKeys { keys, hashes, next }))
    }
}

impl LoadedReplica {
    /// Searches for more keys if all found ones are deleted or locked. Returns the earliest
    /// deadline after them.
    fn search<S: StateStore>(
        &mut self,
        store: &S,
        clock: Timestamp,
    ) -> Result<Option<Timestamp>, StoreError> {
        if let Some((deadline, _)) =
            self.expiry.found.iter().find(|(_, key)| !self.state.transactions.is_locked(key))
        {
            return Ok(Some(*deadline));
        }
        // The index that lags goes first, so that a backlog in one does not starve the other.
        let order: &[usize] = match &self.expiry.from {
            _ if self.state.spaces.is_empty() => &[0],
            [first, second] if first <= second => &[0, 1],
            _ => &[1, 0],
        };
        let view = store.view()?;
        let mut searched = Searched { factor: self.limit_factor, ..Searched::default() };
        let mut next = None;
        for index in order {
            let mut unread = self.search_index(&view, *index, clock, &mut searched)?;
            if unread.is_none()
                && let Some(time) = self.expiry.gaps[*index].skip()
            {
                self.expiry.skip_to(*index, time);
                unread = self.search_index(&view, *index, clock, &mut searched)?;
            }
            next = next.into_iter().chain(unread).min();
        }
        Ok(next)
    }

    /// Stops at the gap. Returns the first deadline that it has not added to the found ones.
    fn search_index(
        &mut self,
        view: &impl StoreView,
        index: usize,
        clock: Timestamp,
        searched: &mut Searched,
    ) -> Result<Option<Timestamp>, StoreError> {
        let mut from = self.prefix.to_vec();
        from.push(INDEXES[index] as u8);
        let end = self.expiry.gaps[index].end_of_scan(&from);
        if let Some((deadline, key)) = &self.expiry.from[index] {
            from.extend_from_slice(&index_rest(*deadline, key));
        }
        if from >= end {
            return Ok(None);
        }
        let mut next = None;
        view.try_scan(&from, &end, &mut |key, value| {
            let (place, value_bytes) = read_row(&key[GENERATION_PREFIX_BYTES..], value)?;
            self.expiry.from[index] = Some(place.clone());
            if place.0 > clock || searched.is_full() {
                next = Some(place.0);
                return Ok(ControlFlow::Break(()));
            }
            searched.bytes += place.1.as_bytes().len() + value_bytes;
            searched.key_bytes += place.1.as_bytes().len();
            if self.state.ownership.owns(&place.1) && self.expiry.found.insert(place) {
                searched.keys += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(next)
    }
}

/// The content of an index row, for comparison.
pub(crate) fn index_row(deadline: Timestamp, key: &Key, value_bytes: u32) -> Vec<u8> {
    let mut row = index_rest(deadline, key);
    row.push(key.space().number());
    row.extend_from_slice(&value_bytes.to_le_bytes());
    row
}

/// Position and length of the value.
pub(crate) fn read_row(
    relative_key: &[u8],
    row: &[u8],
) -> Result<(DeadlineEntry, usize), StoreError> {
    let body = layout::verify(relative_key, row)?;
    let wrong =
        || StoreError::Damaged(format!("invalid deadline row \"{}\"", relative_key.escape_ascii()));
    let (deadline, key) =
        relative_key[1..].split_first_chunk::<DEADLINE_BYTES>().ok_or_else(wrong)?;
    let key = parse_name(relative_key[0], key).ok_or_else(wrong)?;
    let value_bytes = u32::from_le_bytes(body.try_into().map_err(|_| wrong())?);
    Ok(((Timestamp(u64::from_be_bytes(*deadline)), key), value_bytes as usize))
}
