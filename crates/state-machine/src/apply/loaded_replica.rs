//! The part of a replica that the applier keeps in memory.

use super::expiry::ExpirySweep;
use super::idempotency::IdempotencyTable;
use super::large_values::KnownChunks;
use super::removals::Removals;
use super::{StateMachineFaults, StopReason};
use crate::format::rows::RowWriter;
use crate::format::state::ReplicaState;
use crate::read::budget::NewRows;
use crate::sessions::SessionTable;
use crate::transaction::draft::Creations;
use flotilla_protocol::counts::SpaceCounts;
use flotilla_protocol::databases::Tally;
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::restore::RestoreState;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowPrefix};
use flotilla_types::index::Indexes;
use flotilla_types::{GroupId, LimitFactor, ReplicaKey, Term, Timestamp, Version, planted_bug};

/// Versions stay below this, so that JSON parsers read them exactly.
const VERSION_END: u64 = 1 << 53;

/// A replica whose state is loaded.
#[derive(Debug)]
pub(crate) struct LoadedReplica {
    pub(crate) group: GroupId,
    pub(crate) state: ReplicaState,
    pub(crate) prefix: [u8; GENERATION_PREFIX_BYTES],
    pub(crate) stopped: Option<StopReason>,
    /// Cached rows. If the replica stopped, the table may be ahead of the store, but then nothing
    /// reads it.
    pub(crate) idempotency: IdempotencyTable,
    pub(crate) sessions: SessionTable,
    pub(crate) removals: Removals,
    pub(crate) expiry: ExpirySweep,
    pub(crate) creations: Creations,
    pub(crate) new_rows: NewRows,
    pub(super) known_chunks: KnownChunks,
    /// That of the last entry with mutations. It is not stored, because each such entry names it.
    pub(crate) limit_factor: LimitFactor,
    /// The term of the last mark for watches.
    pub(super) marked_term: Term,
}

/// The rows that only the applier keeps in memory.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) idempotency: IdempotencyTable,
    pub(crate) sessions: SessionTable,
    pub(crate) removals: Removals,
}

/// The parts of the state that an entry may change. They are restored if the entry cannot be
/// applied.
pub(super) struct Counters {
    pub(super) version: Version,
    pub(super) clock: Timestamp,
    restore: Option<RestoreState>,
    hash: u64,
    ownership: Ownership,
    keys: u64,
    spaces: SpaceCounts,
    bytes: u64,
    tally: Option<Tally>,
    indexes: Indexes,
}

impl LoadedReplica {
    pub(crate) fn new(replica: ReplicaKey, state: ReplicaState, tables: Tables) -> LoadedReplica {
        let Tables { idempotency, sessions, removals } = tables;
        let RowPrefix { under, generation } = state.row_prefix(replica);
        LoadedReplica {
            new_rows: NewRows::default(),
            known_chunks: KnownChunks::default(),
            limit_factor: LimitFactor::ONE,
            prefix: layout::data_prefix(under, generation),
            creations: Creations::new(state.applied.0),
            state,
            group: replica.group,
            stopped: None,
            idempotency,
            sessions,
            removals,
            expiry: ExpirySweep::default(),
            marked_term: Term(0),
        }
    }

    pub(super) fn counters(&self) -> Counters {
        let ReplicaState { version, clock, hash, keys, spaces, bytes, tally, restore, .. } =
            self.state;
        Counters {
            version,
            clock,
            hash,
            keys,
            spaces,
            bytes,
            tally,
            restore,
            ownership: self.state.ownership.clone(),
            indexes: self.state.indexes.clone(),
        }
    }

    pub(super) fn end_entry(&mut self) {
        self.sessions.end_entry();
        self.removals.end_entry();
    }

    /// Each batch of the store ends with this, so that a checkpoint may follow any batch.
    pub(super) fn write_state(
        &mut self,
        replica: ReplicaKey,
        writer: &mut RowWriter,
        faults: StateMachineFaults,
    ) {
        writer.put_state(replica, &self.state);
        self.removals.write(writer, &self.prefix);
        planted_bug!(faults, SessionNotInCheckpoint, return);
        self.sessions.write(writer, &self.prefix);
    }

    /// The shard now answers for keys whose removals it has not seen.
    pub(super) fn forget_removals(&mut self) {
        self.removals.forget_up_to(self.state.version);
    }

    pub(super) fn roll_back(&mut self, counters: Counters) {
        self.sessions.roll_back();
        self.removals.roll_back();
        let Counters {
            version,
            clock,
            hash,
            keys,
            spaces,
            bytes,
            tally,
            restore,
            ownership,
            indexes,
        } = counters;
        self.state = ReplicaState {
            version,
            clock,
            hash,
            keys,
            spaces,
            bytes,
            tally,
            restore,
            ownership,
            indexes,
            ..self.state.clone()
        };
    }

    /// The shard's clock never goes back.
    pub(super) fn advance_clock(&mut self, to: Timestamp) {
        self.state.clock = self.state.clock.max(to);
    }

    /// Later writes get versions above this one.
    pub(super) fn raise_version(&mut self, to: Version) {
        self.state.version = self.state.version.max(to);
    }

    pub(crate) fn reserve_versions(&mut self, count: usize) {
        self.state.version.0 += count as u64;
        assert!(self.state.version.0 < VERSION_END, "the shard has used all versions below 2^53");
    }
}
