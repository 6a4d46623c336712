//! Applies the entries of one replica. Each entry takes effect completely or not at all.

use super::entry_applier::EntryApplier;
use super::{Applier, ApplyError, EntryError, GroupApplied, GroupApply, StopReason, earlier};
use crate::format::state::DIGEST_EVERY;
use crate::maintenance::scrub;
use flotilla_protocol::watch::{Mark, Position};
use flotilla_storage::store::layout::GENERATION_PREFIX_BYTES;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{Entry, EntryKind, GroupId, LogIndex, Membership, ReplicaKey, Term};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Limits for the entries of one replica. They are checked between entries.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(super) batch_bytes: u64,
    pub(super) effort_bytes: u64,
}

impl Limits {
    pub(crate) const NONE: Limits = Limits { batch_bytes: u64::MAX, effort_bytes: u64::MAX };
}

impl<S: StateStore> Applier<S> {
    /// Leaves the entries beyond the limit in `group`.
    pub(crate) fn apply_group(
        &mut self,
        group: &mut GroupApply,
        limits: Limits,
    ) -> Result<GroupApplied, ApplyError> {
        let replica = group.replica;
        let mut result = GroupApplied::new(replica);
        let Some(mut applier) = self.entry_applier(replica) else {
            result.stopped = Some(StopReason::NoState);
            return Ok(result);
        };
        let mut last_mark = None;
        let mut entries = std::mem::take(&mut group.entries).into_iter();
        while applier.effort.bytes <= limits.effort_bytes
            && let Some(entry) = entries.next()
        {
            if applier.loaded.stopped.is_some() || entry.index <= applier.loaded.state.applied.0 {
                continue;
            }
            let is_mark = entry.kind == EntryKind::Normal && scrub::is_mark(&entry.data);
            applier.apply_entry(entry, group, &mut result)?;
            if is_mark {
                // The view of a scrub must contain this entry and no later one.
                applier.write_batch(replica)?;
                last_mark = Some((applier.store.view()?, applier.loaded.state.clone()));
            } else if *applier.written_bytes > limits.batch_bytes {
                applier.write_batch(replica)?;
            }
        }
        group.entries = entries.collect();
        applier.finish(&mut result);
        if let Some((view, state)) = last_mark {
            result.scrub = Some(scrub::open(&mut self.scrubs, view, replica, &state));
        }
        Ok(result)
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Applies the next entry, or stops the replica before it.
    fn apply_entry(
        &mut self,
        entry: Entry,
        group: &GroupApply,
        result: &mut GroupApplied,
    ) -> Result<(), StoreError> {
        let Entry { index, term, .. } = entry;
        let applied = self.loaded.state.applied.0;
        assert!(index == applied.next(), "{}: entry {index} follows {applied}", group.replica);
        let rows_before = self.writer.batch.len();
        let entry_bytes = entry.data.len() as u64;
        let written_before = *self.written_bytes;
        let counters_before = self.loaded.counters();
        let keeps_digest_paused = earlier::keeps_digest_paused(self.loaded.state.hash, &entry);
        self.loaded.state.hash = chain_entry(self.loaded.state.hash, index, term);
        self.writer.digests_page_checksums = false;
        match self.apply_content(entry, group, result) {
            Ok(()) => self.loaded.end_entry(),
            Err(EntryError::Stop(reason)) => {
                self.writer.batch.truncate(rows_before);
                self.loaded.roll_back(counters_before);
                self.loaded.stopped = Some(reason);
                return Ok(());
            }
            Err(EntryError::Store(error)) => return Err(error),
        }
        let state = &mut self.loaded.state;
        assert!(state.clock >= counters_before.clock, "entry {index} sets the clock back");
        assert!(state.version >= counters_before.version, "entry {index} reuses versions");
        if keeps_digest_paused {
            state.hash = earlier::DIGEST_PAUSED;
        }
        state.applied = (index, term);
        self.effort.entries += 1;
        let prefix_bytes = (self.writer.batch.len() - rows_before) * GENERATION_PREFIX_BYTES;
        let row_bytes = *self.written_bytes - written_before + prefix_bytes as u64;
        self.effort.extra_row_bytes += row_bytes.saturating_sub(entry_bytes);
        if index.0 % DIGEST_EVERY == 0 {
            state.marked_digest = Some((index, state.hash));
            result.marked_digest = state.marked_digest;
        }
        Ok(())
    }

    fn apply_content(
        &mut self,
        entry: Entry,
        group: &GroupApply,
        result: &mut GroupApplied,
    ) -> Result<(), EntryError> {
        let Entry { index, term, kind, data } = entry;
        match kind {
            EntryKind::Membership => {
                let state = &mut self.loaded.state;
                state.membership = membership_at(group, index).clone();
                state.hash = xxh3_64_with_seed(&data, state.hash);
            }
            // The first entry of a new leader is empty.
            EntryKind::Normal if data.is_empty() || scrub::is_mark(&data) => {}
            EntryKind::Normal if group.replica.group == GroupId::CONTROL => {
                let (answer, change) = self.apply_command(index, data)?;
                result.control_changes.extend(change);
                result.control = self.loaded.state.control.clone();
                if group.needs_answers {
                    result.control_answers.push((index, term, answer));
                }
            }
            EntryKind::Normal if earlier::is_marked(&data) => {
                self.apply_converted_mutations(index, &data)?;
            }
            EntryKind::Normal => {
                let start = self.loaded.start();
                let (leader_clock, answers) =
                    self.apply_mutations(index, data, group.needs_answers)?;
                // A new leader may not know the time yet.
                if leader_clock > start.clock && self.loaded.marked_term != term {
                    self.loaded.marked_term = term;
                    result.marks.push(Mark {
                        since: start.clock,
                        clock: self.loaded.state.clock,
                        position: Position::of(start.version),
                    });
                }
                if group.needs_answers {
                    result.answers.push((index, term, answers));
                }
            }
        }
        Ok(())
    }

    /// Writes the rows of all entries so far to the store.
    fn write_batch(&mut self, replica: ReplicaKey) -> Result<(), StoreError> {
        self.loaded.write_state(replica, self.writer, self.faults);
        self.store.write(std::mem::take(&mut self.writer.batch))?;
        self.overlay.clear();
        *self.written_bytes = 0;
        Ok(())
    }

    /// Adds the state after the last entry to the result.
    fn finish(self, result: &mut GroupApplied) {
        // Its values keep their entries in memory.
        self.overlay.clear();
        let state = &self.loaded.state;
        result.applied = state.applied;
        result.position = Position::of(state.version);
        result.restore = state.restore;
        result.ownership = state.ownership.clone();
        result.keys = state.keys;
        result.spaces = state.spaces;
        result.has_new_marker = self.has_new_marker;
        result.bytes = state.bytes;
        result.tally = state.tally;
        result.indexes = state.indexes.clone();
        result.clock = state.clock;
        result.deadline = self.loaded.expiry.soonest_written.take();
        result.idempotency = self.loaded.idempotency.usage();
        result.session_bytes = self.loaded.sessions.bytes();
        result.stopped = self.loaded.stopped.clone();
        result.changes = self.writer.changes.take();
        result.effort = self.effort;
        result.transactions = self.transactions;
        result.departures = self.departures;
    }
}

/// Adds the position of an entry to the digest.
fn chain_entry(hash: u64, index: LogIndex, term: Term) -> u64 {
    let mut place = [0; 16];
    place[..8].copy_from_slice(&index.0.to_le_bytes());
    place[8..].copy_from_slice(&term.0.to_le_bytes());
    xxh3_64_with_seed(&place, hash)
}

fn membership_at(group: &GroupApply, index: LogIndex) -> &Membership {
    match group.memberships.iter().find(|(at, _)| *at == index) {
        Some((_, membership)) => membership,
        None => panic!("{}: membership entry {index} has no configuration", group.replica),
    }
}
