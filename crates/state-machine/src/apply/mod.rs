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
mod databases;
pub mod earlier;
pub(super) mod effort;
pub(super) mod entry_applier;
pub(super) mod expiry;
pub(super) mod field_expiry;
mod garbage;
mod group;
pub(super) mod idempotency;
mod index_gap;
mod indexes;
mod job;
mod large_values;
mod loaded_replica;
pub(super) mod lookahead;
mod migration;
pub(super) mod overlay;
mod packed;
mod quick;
pub(crate) mod removals;
mod restore;
pub(super) mod row_reader;
pub(super) mod write;

pub(crate) use group::Limits;
pub use job::{GroupApplied, GroupApply, StopReason};
pub(crate) use loaded_replica::{LoadedReplica, Tables};

use crate::format::rows::RowWriter;
use crate::format::state::ReplicaState;
use crate::maintenance::generation::Installation;
use crate::maintenance::load::{Found, read_states};
use crate::maintenance::scrub::SharedScrub;
use bytes::Bytes;
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::ShardRead;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{IdMap, IdSet, LogIndex, PlantedFault, ReplicaKey, Timestamp, planted_bug};
use overlay::Overlay;
use row_reader::RowReader;
use std::collections::VecDeque;

/// A larger batch is written before the next entry. Small entries can rewrite large values.
const BATCH_BYTES_MAX: u64 = 128 << 20;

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
    pub(crate) fn has_fault(self, fault: PlantedFault) -> bool {
        PlantedFault::ENABLED && self.planted == Some(fault)
    }
}

/// Applies entries to the store. Owns the state of every replica on this node.
#[derive(Debug)]
pub struct Applier<S: StateStore> {
    pub(super) store: S,
    pub(super) replicas: IdMap<ReplicaKey, LoadedReplica>,
    /// Generations whose rows will be deleted. Includes those being installed: a crash ends the
    /// installation.
    pub(super) dead: IdSet<(ReplicaKey, u32)>,
    pub(super) installing: IdMap<(ReplicaKey, u32), Installation>,
    /// The next row to delete in the first dead generation.
    pub(super) sweep_from: Option<((ReplicaKey, u32), Bytes)>,
    /// Dead generations with an unreadable row.
    pub(super) unsweepable: IdSet<(ReplicaKey, u32)>,
    /// Views for scrubs in progress.
    pub(super) scrubs: IdMap<ReplicaKey, SharedScrub<S::View>>,
    pub(super) failed: bool,
    damaged: Vec<(ReplicaKey, String)>,
    pub(super) writer: RowWriter,
    written_bytes: u64,
    overlay: Overlay,
    reader: RowReader,
    pub(super) faults: StateMachineFaults,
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

impl<S: StateStore> Applier<S> {
    /// Loads the state of every replica. Replicas with damaged rows are in [`Applier::damaged`]
    /// instead.
    pub fn open(
        store: S,
        faults: StateMachineFaults,
    ) -> Result<(Applier<S>, IdMap<ReplicaKey, ReplicaState>), ApplyError> {
        let Found { mut replicas, mut tables, dead, damaged } = read_states(&store)?;
        planted_bug!(faults, ApplyTwiceAfterRestart, {
            for state in replicas.values_mut() {
                state.applied.0 = LogIndex(state.applied.0.0.saturating_sub(1));
            }
        });
        let mut loaded = IdMap::new();
        for (replica, state) in &replicas {
            let own = tables.remove(replica).unwrap_or_default();
            loaded.insert(*replica, LoadedReplica::new(*replica, state.clone(), own));
        }
        let applier = Applier {
            store,
            replicas: loaded,
            dead,
            installing: IdMap::new(),
            sweep_from: None,
            unsweepable: IdSet::new(),
            scrubs: IdMap::new(),
            failed: false,
            damaged,
            writer: RowWriter::default(),
            written_bytes: 0,
            overlay: Overlay::default(),
            reader: RowReader::default(),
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
        self.replicas.get(&replica).map(|loaded| &loaded.state)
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
        self.written_bytes = 0;
        self.writer.changes.begin_job(effort_bytes);
        let mut limits = Limits { batch_bytes: BATCH_BYTES_MAX, effort_bytes };
        while let Some(mut group) = groups.pop_front() {
            let result = self.apply_group(&mut group, limits)?;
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
        let ShardRead::Part { part, known } = read else { return None };
        self.running(replica)?;
        let reply = self.entry_applier(replica)?.read_part(part, *known, now);
        Some(reply.map(Reply::Shard))
    }

    /// `None` if the replica has stopped or left.
    pub(super) fn running(&self, replica: ReplicaKey) -> Option<&LoadedReplica> {
        if self.failed {
            return None;
        }
        self.replicas.get(&replica).filter(|loaded| loaded.stopped.is_none())
    }

    /// Written directly after the rows of its group, because a scrub mark may end the batch.
    fn put_state(&mut self, replica: ReplicaKey) {
        if let Some(loaded) = self.replicas.get_mut(&replica) {
            loaded.write_state(replica, &mut self.writer, self.faults);
        }
    }

    /// The applied index of each replica. All are durable after the next [`StateStore::persist`].
    pub fn applied(&self) -> Result<IdMap<ReplicaKey, LogIndex>, ApplyError> {
        self.check()?;
        Ok(self
            .replicas
            .iter()
            .map(|(replica, loaded)| (*replica, loaded.state.applied.0))
            .collect())
    }

    pub(super) fn check(&self) -> Result<(), ApplyError> {
        if self.failed { Err(ApplyError::FailedBefore) } else { Ok(()) }
    }
}
