//! Applies the entries of one replica. Each entry takes effect completely or not at all.

use super::effort::Effort;
use super::entry_applier::EntryApplier;
use super::{Applier, ApplyError, EntryError, GroupApplied, GroupApply, StopReason, converted};
use crate::protocol::ownership::Ownership;
use crate::protocol::watch::{Mark, Position};
use crate::state_machine::format::state::DIGEST_EVERY;
use crate::state_machine::maintenance::scrub;
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout;
use flotilla_types::{EntryKind, GroupId, LogIndex, Term, Timestamp};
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
        seen_twice: &mut bool,
    ) -> Result<GroupApplied, ApplyError> {
        let replica = group.replica;
        let mut result = GroupApplied {
            replica,
            applied: (LogIndex(0), Term(0)),
            answers: Vec::new(),
            transactions: Vec::new(),
            changes: None,
            position: Position(0),
            restore: None,
            ownership: Ownership::default(),
            departures: Vec::new(),
            marks: Vec::new(),
            control: None,
            control_answers: Vec::new(),
            marked_digest: None,
            scrub: None,
            keys: 0,
            bytes: 0,
            clock: Timestamp(0),
            deadline: None,
            effort: Effort::default(),
            stopped: None,
        };
        let Some(live) = self.replicas.get_mut(&replica) else {
            result.stopped = Some(StopReason::NoState);
            return Ok(result);
        };

        let mut memberships = std::mem::take(&mut group.memberships).into_iter();
        let mut work = EntryApplier::new(
            &self.store,
            &mut self.writer,
            &mut self.row_key,
            &mut self.written_bytes,
            self.faults,
        );
        let mut entries = std::mem::take(&mut group.entries).into_iter();
        while work.effort.bytes <= limits.effort_bytes
            && let Some(entry) = entries.next()
        {
            let applied = live.state.applied.0;
            if live.stopped.is_some() || entry.index <= applied {
                continue;
            }
            assert!(
                entry.index == applied.next(),
                "{replica}: entry {} follows {applied}",
                entry.index
            );
            let (index, term) = (entry.index, entry.term);
            let before = (work.writer.batch.len(), live.counters());
            let keeps_digest_paused = converted::keeps_digest_paused(live.state.hash, &entry);
            live.state.hash = chain_entry(live.state.hash, index, term);
            let mut is_mark = false;
            let outcome = match entry.kind {
                EntryKind::Membership => {
                    let (_, membership) =
                        memberships.find(|(at, _)| *at == index).unwrap_or_else(|| {
                            panic!("{replica}: membership entry {index} has no configuration")
                        });
                    live.state.membership = membership;
                    live.state.hash = xxh3_64_with_seed(&entry.data, live.state.hash);
                    Ok(())
                }
                // The first entry of a new leader.
                EntryKind::Normal if entry.data.is_empty() => Ok(()),
                EntryKind::Normal if scrub::is_mark(&entry.data) => {
                    is_mark = true;
                    Ok(())
                }
                EntryKind::Normal if replica.group == GroupId::CONTROL => {
                    work.apply_command(live, index, entry.data).map(|answer| {
                        result.control = live.state.control.clone();
                        if group.needs_answers {
                            result.control_answers.push((index, term, answer));
                        }
                    })
                }
                EntryKind::Normal if converted::is_marked(&entry.data) => {
                    work.apply_converted_mutations(live, index, &entry.data)
                }
                EntryKind::Normal => work
                    .apply_mutations(live, index, entry.data, group.needs_answers)
                    .map(|(leader_clock, answers)| {
                        // A new leader may not know the time yet.
                        if leader_clock > before.1.clock
                            && std::mem::replace(&mut live.marked_term, term) != term
                        {
                            result.marks.push(Mark {
                                since: before.1.clock,
                                clock: live.state.clock,
                                position: Position::of(before.1.version),
                            });
                        }
                        if group.needs_answers {
                            result.answers.push((index, term, answers));
                        }
                    }),
            };
            match outcome {
                Ok(()) => {}
                Err(EntryError::Stop(reason)) => {
                    work.writer.batch.truncate(before.0);
                    live.restore(before.1);
                    live.stopped = Some(reason);
                    continue;
                }
                Err(EntryError::Store(error)) => return Err(error.into()),
            }
            if keeps_digest_paused {
                live.state.hash = converted::DIGEST_PAUSED;
            }
            live.state.applied = (index, term);
            work.effort.entries += 1;
            if index.0 % DIGEST_EVERY == 0 {
                live.state.marked_digest = Some((index, live.state.hash));
                result.marked_digest = live.state.marked_digest;
            }
            if is_mark || *work.written_bytes > limits.batch_bytes {
                // Write everything up to this entry and nothing after it, so that the view of a
                // scrub is at this index.
                work.writer.put_own(&layout::state_key(replica), |out| live.state.encode_into(out));
                work.writer.batch.keep_last_of_each_key();
                self.store.write(std::mem::take(&mut work.writer.batch))?;
                work.overlay.clear();
                *work.written_bytes = 0;
            }
            if is_mark {
                result.scrub =
                    Some(scrub::open(&mut self.scrubs, self.store.view()?, replica, &live.state));
            }
        }
        group.entries = entries.collect();
        group.memberships = memberships.collect();
        result.effort = work.effort;
        *seen_twice |= work.seen_twice;
        (result.transactions, result.departures, result.ownership) =
            (work.transactions, work.departures, live.state.ownership.clone());
        (result.changes, result.position, result.restore) =
            (work.writer.changes.take(), Position::of(live.state.version), live.state.restore);
        result.applied = live.state.applied;
        result.keys = live.state.keys;
        result.bytes = live.state.bytes;
        result.clock = live.state.clock;
        result.deadline = live.expiry.soonest_written.take();
        result.stopped = live.stopped.clone();
        Ok(result)
    }
}

/// Adds the position of an entry to the digest.
fn chain_entry(hash: u64, index: LogIndex, term: Term) -> u64 {
    let mut place = [0; 16];
    place[..8].copy_from_slice(&index.0.to_le_bytes());
    place[8..].copy_from_slice(&term.0.to_le_bytes());
    xxh3_64_with_seed(&place, hash)
}
