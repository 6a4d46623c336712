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
use super::{Applier, ApplyError, LoadedReplica};
use crate::state_machine::format::rows::KeyHead;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{Key, PlantedFault, ReplicaKey, Timestamp};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The most keys that one call finds, because one entry deletes them.
const FOUND_MAX: usize = crate::state_machine::format::entry::ENTRY_KEYS_MAX;
/// One call finds no more keys after this many bytes in keys and values.
const FOUND_BYTES_MAX: usize = 4 << 20;
const DEADLINE_BYTES: usize = 8;

/// A position in the index.
pub(crate) type Place = (Timestamp, Key);

/// The progress of the search. Invariant: `found` contains all deadlines before `from`, unless they
/// were passed over.
#[derive(Debug, Default)]
pub(crate) struct ExpirySweep {
    from: Option<Place>,
    /// Found, but not deleted yet.
    found: BTreeSet<Place>,
    /// The earliest deadline that the current job has set.
    pub(crate) soonest_written: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiredKeys {
    /// At most as many as one entry can delete.
    pub keys: Vec<Key>,
    /// The earliest deadline after those of `keys`.
    pub next: Option<Timestamp>,
}

impl ExpirySweep {
    /// The search skips foreign rows, so it starts over when the slots change.
    pub(crate) fn restart(&mut self) {
        *self = ExpirySweep { soonest_written: Some(Timestamp(0)), ..ExpirySweep::default() };
    }
}

impl KeyHead {
    pub(crate) fn is_expired(&self, clock: Timestamp) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= clock)
    }
}

/// The relative key of an index row, without its kind.
fn index_rest(deadline: Timestamp, key: &Key) -> Vec<u8> {
    let mut rest = Vec::with_capacity(DEADLINE_BYTES + key.as_bytes().len());
    rest.extend_from_slice(&deadline.0.to_be_bytes());
    rest.extend_from_slice(key.as_bytes());
    rest
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Updates the index after a change of the key.
    pub(crate) fn index_deadline(
        &mut self,
        live: &mut LoadedReplica,
        key: &Key,
        before: Option<KeyHead>,
        after: Option<KeyHead>,
    ) {
        let sweep = &mut live.expiry;
        if let Some(deadline) = before.and_then(|head| head.deadline) {
            if !sweep.found.is_empty() {
                sweep.found.remove(&(deadline, key.clone()));
            }
            if after.and_then(|head| head.deadline) != Some(deadline) {
                live.state.hash = self.writer.delete_row(
                    &live.prefix,
                    RowKind::Expiry,
                    &index_rest(deadline, key),
                    live.state.hash,
                );
            }
        }
        if let Some(head) = after
            && let Some(deadline) = head.deadline
        {
            let (rest, bytes) = (index_rest(deadline, key), head.value_bytes.to_le_bytes());
            live.state.hash = self.writer.put_row(
                &live.prefix,
                RowKind::Expiry,
                &rest,
                (&bytes, &[]),
                live.state.hash,
            );
            let place = (deadline, key.clone());
            if sweep.from.as_ref().is_some_and(|from| place < *from) {
                sweep.from = Some(place);
            }
            sweep.soonest_written =
                Some(sweep.soonest_written.map_or(deadline, |soonest| soonest.min(deadline)));
        }
    }
}

impl<S: StateStore> Applier<S> {
    /// Stops finding the keys that the shard's clock has passed, for a shard that cannot delete
    /// them. A restart finds them again.
    pub fn pass_over_expired(&mut self, replica: ReplicaKey) {
        if let Some(live) = self.replicas.get_mut(&replica) {
            let (sweep, clock) = (&mut live.expiry, live.state.clock);
            sweep.found.retain(|(deadline, _)| *deadline > clock);
            sweep.from = sweep
                .from
                .take()
                .max(Key::new(&b"\0"[..]).ok().map(|first| (Timestamp(clock.0 + 1), first)));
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
        let Some(live) = self.replicas.get_mut(&replica).filter(|live| live.stopped.is_none())
        else {
            return Ok(Ok(ExpiredKeys::default()));
        };
        let ignores_locks = self.faults.has(PlantedFault::KeyExpiresWhileLocked);
        let next = match live.go_through_index(&self.store, clock) {
            Ok(next) => next,
            Err(StoreError::Damaged(detail)) => return Ok(Err(detail)),
            Err(error) => {
                self.failed = true;
                return Err(error.into());
            }
        };
        let free = live
            .expiry
            .found
            .iter()
            .filter(|(_, key)| ignores_locks || !live.state.transactions.is_locked(key));
        let keys: Vec<Key> = free.take(FOUND_MAX).map(|(_, key)| key.clone()).collect();
        // Locked keys stay due.
        let next = live
            .expiry
            .found
            .first()
            .filter(|_| keys.is_empty())
            .map(|(deadline, _)| *deadline)
            .or(next);
        Ok(Ok(ExpiredKeys { keys, next }))
    }
}

impl LoadedReplica {
    /// Searches for more keys if all found ones are deleted or locked. Returns the earliest
    /// deadline after them.
    fn go_through_index<S: StateStore>(
        &mut self,
        store: &S,
        clock: Timestamp,
    ) -> Result<Option<Timestamp>, StoreError> {
        if let Some((deadline, _)) =
            self.expiry.found.iter().find(|(_, key)| !self.state.transactions.is_locked(key))
        {
            return Ok(Some(*deadline));
        }
        let clock = clock.max(self.state.clock);
        let mut from = self.prefix.to_vec();
        from.push(RowKind::Expiry as u8);
        let end = layout::prefix_end(&from);
        if let Some((deadline, key)) = &self.expiry.from {
            from.extend_from_slice(&index_rest(*deadline, key));
        }
        let (locked, found, mut bytes, mut behind) =
            (self.expiry.found.len(), &mut self.expiry.found, 0, None);
        store.view()?.try_scan(&from, &end, &mut |key, value| {
            let (place, value_bytes) = read_row(&key[GENERATION_PREFIX_BYTES..], value)?;
            if place.0 > clock || found.len() >= locked + FOUND_MAX || bytes >= FOUND_BYTES_MAX {
                behind = Some(place);
                return Ok(ControlFlow::Break(()));
            }
            bytes += place.1.as_bytes().len() + value_bytes;
            if self.state.ownership.owns(&place.1) {
                found.insert(place);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let next = behind.as_ref().map(|(deadline, _)| *deadline);
        self.expiry.from =
            behind.or_else(|| self.expiry.found.last().cloned().max(self.expiry.from.take()));
        Ok(next)
    }
}

/// The content of an index row, for comparison.
pub(crate) fn index_row(deadline: Timestamp, key: &Key, value_bytes: u32) -> Vec<u8> {
    let mut row = index_rest(deadline, key);
    row.extend_from_slice(&value_bytes.to_le_bytes());
    row
}

/// Position and length of the value.
pub(crate) fn read_row(relative_key: &[u8], row: &[u8]) -> Result<(Place, usize), StoreError> {
    let body = layout::verify(relative_key, row)?;
    let wrong =
        || StoreError::Damaged(format!("invalid deadline row \"{}\"", relative_key.escape_ascii()));
    let (deadline, key) =
        relative_key[1..].split_first_chunk::<DEADLINE_BYTES>().ok_or_else(wrong)?;
    let key = Key::new(key.to_vec()).map_err(|_| wrong())?;
    let value_bytes = u32::from_le_bytes(body.try_into().map_err(|_| wrong())?);
    Ok(((Timestamp(u64::from_be_bytes(*deadline)), key), value_bytes as usize))
}
