//! Turns committed entries into rows. The [`Applier`] runs on the apply thread, because the store
//! may block.
//!
//! A job contains entries of several replicas and becomes one store batch: all row writes, and the
//! state row of each replica with its applied index. So after a crash, the applied index always
//! matches the data. Mutations see earlier mutations of the same job through an overlay, because
//! the batch is not in the store yet.
//!
//! There are three kinds of failure:
//! - A mutation without effect has a result that says so.
//! - An unknown entry or a damaged row stops one replica before that entry ([`StopReason`]).
//! - A store error stops the applier, because its memory is ahead of the store ([`ApplyError`]).

pub mod changes;
pub mod converted;
pub(crate) mod effort;
pub(crate) mod entry_applier;
pub(crate) mod evaluate;
pub mod expiry;
pub(crate) mod float;
pub(crate) mod idempotency;
pub(crate) mod migration;
pub(crate) mod restore;
pub(crate) mod write;

use super::format::rows::RowWriter;
use super::format::snapshot::Incoming;
use super::format::state::{DIGEST_EVERY, ReplicaState};
use super::maintenance::scrub::{self, Scrub, ScrubMark};
use super::transaction::draft::Creations;
use super::transaction::open::TransactionChange;
use crate::control::{ControlAnswer, ControlState};
use crate::protocol::migration::Departure;
use crate::protocol::ownership::Ownership;
use crate::protocol::request::Reply;
use crate::protocol::restore::RestoreState;
use crate::protocol::transaction::ShardRead;
use crate::protocol::watch::{Mark, Position};
use bytes::Bytes;
use changes::ChangeRun;
use effort::Effort;
use entry_applier::EntryApplier;
use expiry::ExpirySweep;
use flotilla_storage::store::layout::{self, Filing, GENERATION_PREFIX_BYTES};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::wire::DecodeError;
use flotilla_types::{
    Entry, EntryKind, GroupId, LogIndex, Membership, PlantedFault, ReplicaKey, Term, Timestamp,
    Version,
};
use idempotency::IdempotencyTable;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Versions stay below this, so that JSON parsers read them exactly.
const VERSION_END: u64 = 1 << 53;
/// A larger batch is written before the next entry. Small entries can rewrite large values.
const BATCH_BYTES_MAX: u64 = 128 << 20;

/// Limits for the entries of one replica. They are checked between entries.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    batch_bytes: u64,
    effort_bytes: u64,
}

impl Limits {
    pub(crate) const NONE: Limits = Limits { batch_bytes: u64::MAX, effort_bytes: u64::MAX };
}

/// Committed entries of one replica.
#[derive(Clone, Debug)]
pub struct GroupApply {
    pub replica: ReplicaKey,
    /// Consecutive entries. Entries up to the applied index are skipped.
    pub entries: Vec<Entry>,
    /// The resulting configuration of each membership entry.
    pub memberships: Vec<(LogIndex, Membership)>,
    /// Whether clients wait for the results. True on the leader.
    pub needs_answers: bool,
}

impl GroupApply {
    /// Appends the next entries of the same replica.
    pub fn extend(&mut self, next: GroupApply) {
        self.entries.extend(next.entries);
        self.memberships.extend(next.memberships);
        self.needs_answers |= next.needs_answers;
    }
}

/// The result of a [`GroupApply`].
#[derive(Clone, Debug)]
pub struct GroupApplied {
    pub replica: ReplicaKey,
    /// The last applied entry.
    pub applied: (LogIndex, Term),
    /// The results of each entry, in the order of its mutations, if they were requested.
    pub answers: Vec<(LogIndex, Term, Vec<Reply>)>,
    pub transactions: Vec<TransactionChange>,
    /// All changes of keys up to `position`. `None` if some were not recorded.
    pub changes: Option<Vec<ChangeRun>>,
    pub position: Position,
    pub restore: Option<RestoreState>,
    pub ownership: Ownership,
    pub departures: Vec<Departure>,
    /// The first writes of terms.
    pub marks: Vec<Mark>,
    /// The control state, if this job changed it.
    pub control: Option<Arc<ControlState>>,
    /// The results of control commands, if they were requested.
    pub control_answers: Vec<(LogIndex, Term, ControlAnswer)>,
    /// The last checkpoint in this job, with the digest there.
    pub marked_digest: Option<(LogIndex, u64)>,
    /// The last scrub mark in this job.
    pub scrub: Option<ScrubMark>,
    /// The number of keys.
    pub keys: u64,
    /// The bytes in keys and values.
    pub bytes: u64,
    /// The shard's clock.
    pub clock: Timestamp,
    /// The earliest deadline that these entries set.
    pub deadline: Option<Timestamp>,
    pub effort: Effort,
    /// The replica applies no further entries.
    pub stopped: Option<StopReason>,
}

/// Why a replica stopped. Other replicas of the node continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// A newer version wrote the entry. Every replica of this version stops there.
    #[error("this version cannot apply entry {index}")]
    UnknownEntry {
        index: LogIndex,
        #[source]
        source: DecodeError,
    },
    /// The replica has to receive a snapshot first.
    #[error("control command {0} cannot be applied: the replica has no control state yet")]
    NoControlState(LogIndex),
    /// A row is damaged on this node. Another replica must replace this one.
    #[error("{0}")]
    Damaged(String),
    #[error("the store has no state of this replica")]
    NoState,
}

/// Why the applier stopped.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the state store failed earlier: restart the node")]
    FailedBefore,
}

/// Planted bugs, which tests and the simulation must find.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateMachineFaults {
    pub planted: Option<PlantedFault>,
}

impl StateMachineFaults {
    pub(crate) fn has(self, fault: PlantedFault) -> bool {
        PlantedFault::ENABLED && self.planted == Some(fault)
    }
}

/// Applies entries to the store. Has the state of every replica on this node.
#[derive(Debug)]
pub struct Applier<S: StateStore> {
    pub(crate) store: S,
    pub(crate) replicas: BTreeMap<ReplicaKey, LoadedReplica>,
    /// Generations whose rows will be deleted. Includes those being installed: a crash ends the
    /// installation.
    pub(crate) dead: BTreeSet<(ReplicaKey, u32)>,
    pub(crate) installing: BTreeMap<(ReplicaKey, u32), Incoming>,
    /// The next row to delete in the first dead generation.
    pub(crate) sweep_from: Option<((ReplicaKey, u32), Bytes)>,
    /// Dead generations with an unreadable row.
    pub(crate) unsweepable: BTreeSet<(ReplicaKey, u32)>,
    /// Views for scrubs in progress.
    pub(crate) scrubs: BTreeMap<ReplicaKey, Scrub<S::View>>,
    pub(crate) failed: bool,
    damaged: Vec<(ReplicaKey, String)>,
    pub(crate) writer: RowWriter,
    written_bytes: u64,
    row_key: Vec<u8>,
    pub(crate) faults: StateMachineFaults,
}

/// A replica whose state is loaded.
#[derive(Debug)]
pub(crate) struct LoadedReplica {
    pub(crate) state: ReplicaState,
    pub(crate) prefix: [u8; GENERATION_PREFIX_BYTES],
    pub(crate) stopped: Option<StopReason>,
    /// Cached rows. If the replica stopped, the table may be ahead of the store, but then nothing
    /// reads it.
    pub(crate) idempotency: IdempotencyTable,
    pub(crate) expiry: ExpirySweep,
    pub(crate) creations: Creations,
    marked_term: Term,
}

/// The parts of the state that an entry may change. They are restored if the entry cannot be
/// applied.
struct Counters {
    version: Version,
    clock: Timestamp,
    restore: Option<RestoreState>,
    hash: u64,
    ownership: Ownership,
    keys: u64,
    bytes: u64,
}

pub(crate) enum EntryError {
    Stop(StopReason),
    Store(StoreError),
}

impl From<StoreError> for EntryError {
    fn from(error: StoreError) -> EntryError {
        match error {
            // Only rows of this replica are read while its entries are applied.
            StoreError::Damaged(detail) => EntryError::Stop(StopReason::Damaged(detail)),
            error => EntryError::Store(error),
        }
    }
}

impl LoadedReplica {
    pub(crate) fn new(
        replica: ReplicaKey,
        state: ReplicaState,
        idempotency: IdempotencyTable,
    ) -> LoadedReplica {
        let Filing { under, generation } = state.filing(replica);
        LoadedReplica {
            prefix: layout::data_prefix(under, generation),
            creations: Creations::new(state.applied.0),
            state,
            stopped: None,
            idempotency,
            expiry: ExpirySweep::default(),
            marked_term: Term(0),
        }
    }
}

impl<S: StateStore> Applier<S> {
    /// Loads the state of every replica. Replicas with damaged rows are in [`Applier::damaged`]
    /// instead.
    pub fn open(
        store: S,
        faults: StateMachineFaults,
    ) -> Result<(Applier<S>, BTreeMap<ReplicaKey, ReplicaState>), ApplyError> {
        let super::maintenance::generation::Found { mut replicas, mut idempotency, dead, damaged } =
            super::maintenance::generation::read_states(&store)?;
        if faults.has(PlantedFault::ApplyTwiceAfterRestart) {
            for state in replicas.values_mut() {
                state.applied.0 = LogIndex(state.applied.0.0.saturating_sub(1));
            }
        }
        let mut live = |(replica, state): (&ReplicaKey, &ReplicaState)| {
            let table = idempotency.remove(replica).unwrap_or_default();
            (*replica, LoadedReplica::new(*replica, state.clone(), table))
        };
        let applier = Applier {
            store,
            replicas: replicas.iter().map(&mut live).collect(),
            dead,
            installing: BTreeMap::new(),
            sweep_from: None,
            unsweepable: BTreeSet::new(),
            scrubs: BTreeMap::new(),
            failed: false,
            damaged,
            writer: RowWriter::default(),
            written_bytes: 0,
            row_key: Vec::new(),
            faults,
        };
        Ok((applier, replicas))
    }

    /// Replicas whose rows were damaged when the store was opened. They must be replaced. Their
    /// rows stay in the store until [`Applier::destroy`].
    pub fn damaged(&self) -> &[(ReplicaKey, String)] {
        &self.damaged
    }

    /// The state after all applied entries.
    pub fn state(&self, replica: ReplicaKey) -> Option<&ReplicaState> {
        self.replicas.get(&replica).map(|live| &live.state)
    }

    pub fn store(&self) -> &S {
        &self.store
    }

    /// Applies entries in one store batch. Each replica may occur once.
    pub fn apply(&mut self, groups: Vec<GroupApply>) -> Result<Vec<GroupApplied>, ApplyError> {
        self.apply_some(&mut groups.into(), u64::MAX)
    }

    /// Like [`Applier::apply`], but stops after the entry with which the [`Effort`] exceeds a
    /// limit. The other entries stay in `groups`, those of an interrupted replica at the end.
    pub fn apply_some(
        &mut self,
        groups: &mut VecDeque<GroupApply>,
        effort_bytes_max: u64,
    ) -> Result<Vec<GroupApplied>, ApplyError> {
        self.check()?;
        let result = self.apply_unchecked(groups, effort_bytes_max);
        self.failed |= result.is_err();
        result
    }

    fn apply_unchecked(
        &mut self,
        groups: &mut VecDeque<GroupApply>,
        effort_bytes: u64,
    ) -> Result<Vec<GroupApplied>, ApplyError> {
        let mut results = Vec::with_capacity(groups.len());
        let mut seen_twice = false;
        (self.written_bytes, self.writer.changes.job_bytes) = (0, 0);
        let mut limits = Limits { batch_bytes: BATCH_BYTES_MAX, effort_bytes };
        while let Some(mut group) = groups.pop_front() {
            let result = self.apply_group(&mut group, limits, &mut seen_twice)?;
            self.put_state(result.replica);
            let unused = limits.effort_bytes.checked_sub(result.effort.bytes);
            results.push(result);
            let Some(unused) = unused else {
                if !group.entries.is_empty() {
                    groups.push_back(group);
                }
                break;
            };
            limits.effort_bytes = unused;
        }
        if seen_twice {
            self.writer.batch.keep_last_of_each_key();
        }
        self.store.write(std::mem::take(&mut self.writer.batch))?;
        Ok(results)
    }

    /// Reads several keys between two jobs. `None` if the replica has stopped or left.
    pub fn read_part(
        &mut self,
        replica: ReplicaKey,
        read: &ShardRead,
        now: Timestamp,
    ) -> Option<Result<Reply, StoreError>> {
        let live =
            self.replicas.get(&replica).filter(|live| live.stopped.is_none() && !self.failed)?;
        let ShardRead::Part { part, known } = read else { return None };
        let reply = EntryApplier::new(
            &self.store,
            &mut self.writer,
            &mut self.row_key,
            &mut 0,
            self.faults,
        )
        .read_part(live, part, *known, now);
        Some(reply.map(Reply::Shard))
    }

    /// Written directly after the rows of its group, because a scrub mark may end the batch.
    fn put_state(&mut self, replica: ReplicaKey) {
        if let Some(live) = self.replicas.get(&replica) {
            self.writer.put_own(&layout::state_key(replica), |out| live.state.encode_into(out));
        }
    }

    /// The applied index of each replica. All are durable after the next [`StateStore::persist`].
    pub fn applied(&self) -> Result<BTreeMap<ReplicaKey, LogIndex>, ApplyError> {
        self.check()?;
        Ok(self.replicas.iter().map(|(replica, live)| (*replica, live.state.applied.0)).collect())
    }

    pub(crate) fn check(&self) -> Result<(), ApplyError> {
        if self.failed { Err(ApplyError::FailedBefore) } else { Ok(()) }
    }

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

impl LoadedReplica {
    fn counters(&self) -> Counters {
        let ReplicaState { version, clock, hash, keys, bytes, restore, .. } = self.state;
        Counters {
            version,
            clock,
            hash,
            keys,
            bytes,
            restore,
            ownership: self.state.ownership.clone(),
        }
    }

    fn restore(&mut self, counters: Counters) {
        let Counters { version, clock, hash, keys, bytes, restore, ownership } = counters;
        self.state = ReplicaState {
            version,
            clock,
            hash,
            keys,
            bytes,
            restore,
            ownership,
            ..self.state.clone()
        };
    }

    pub(crate) fn reserve_versions(&mut self, count: usize) {
        self.state.version.0 += count as u64;
        assert!(self.state.version.0 < VERSION_END, "the shard has used all versions below 2^53");
    }
}
