//! The state machine of a replica, as the node's loop last heard of it from the apply thread.

use flotilla_protocol::counts::{Size, SpaceCounts};
use flotilla_protocol::databases::Tally;
use flotilla_protocol::restore::RestoreState;
use flotilla_state_machine::{GroupApplied, IdempotencyUsage, ReplicaState};
use flotilla_types::{LogIndex, Term, Timestamp};

/// All values belong to the same entry, so they are replaced in one step.
///
/// Invariant, asserted by [`Applied::advance`]: the index and the clock never go back, and the
/// index never exceeds the commit index.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Applied {
    index: LogIndex,
    term: Term,
    clock: Timestamp,
    keys: u64,
    spaces: SpaceCounts,
    bytes: u64,
    tally: Option<Tally>,
    idempotency: IdempotencyUsage,
    session_bytes: usize,
    restore: Option<RestoreState>,
}

impl Applied {
    /// Continues with a state from the store or from a snapshot. Such a state does not count its
    /// idempotency keys and sessions, so the last counts stay until the next entry.
    pub(super) fn load(&mut self, state: &ReplicaState) {
        let (index, term) = state.applied;
        *self = Applied {
            index,
            term,
            clock: state.clock,
            keys: state.keys,
            spaces: state.spaces,
            bytes: state.bytes,
            tally: state.tally,
            idempotency: self.idempotency,
            session_bytes: self.session_bytes,
            restore: state.restore,
        };
    }

    /// Adopts the result of the next entries.
    pub(super) fn advance(&mut self, result: &GroupApplied, commit: LogIndex) {
        let key = result.replica;
        let (index, term) = result.applied;
        assert!(index >= self.index, "{key} was applied backwards, to {index}");
        assert!(index <= commit, "{key} applied {index}, which is not committed");
        assert!(result.clock >= self.clock, "the clock of {key} went back at {index}");
        *self = Applied {
            index,
            term,
            clock: result.clock,
            keys: result.keys,
            spaces: result.spaces,
            bytes: result.bytes,
            tally: result.tally,
            idempotency: result.idempotency,
            session_bytes: result.session_bytes,
            restore: result.restore,
        };
    }

    pub(crate) fn index(&self) -> LogIndex {
        self.index
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// The shard's clock.
    pub(crate) fn clock(&self) -> Timestamp {
        self.clock
    }

    /// All keys, including internal ones.
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    /// The keys that operators see. Pages and other internal keys count only as bytes.
    pub(crate) fn database_keys(&self) -> u64 {
        self.spaces.split(self.keys).databases
    }

    pub(crate) fn has_internal_keys(&self) -> bool {
        self.spaces.split(self.keys).internal > 0
    }

    /// The bytes of all keys and values.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn tally(&self) -> Option<&Tally> {
        self.tally.as_ref()
    }

    pub(crate) fn size(&self) -> Size {
        Size { keys: self.keys as i64, bytes: self.bytes as i64, spaces: self.spaces }
    }

    pub(crate) fn idempotency(&self) -> IdempotencyUsage {
        self.idempotency
    }

    pub(crate) fn session_bytes(&self) -> usize {
        self.session_bytes
    }

    pub(crate) fn restore(&self) -> Option<RestoreState> {
        self.restore
    }

    pub(crate) fn is_restoring(&self) -> bool {
        self.restore.is_some_and(RestoreState::is_closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::SHARD;
    use flotilla_types::Membership;

    const COMMIT: LogIndex = LogIndex(9);

    fn loaded() -> Applied {
        let state = ReplicaState {
            applied: (LogIndex(5), Term(1)),
            clock: Timestamp(100),
            ..ReplicaState::new(Membership::default())
        };
        let mut applied = Applied::default();
        applied.load(&state);
        applied
    }

    fn result(index: u64, clock: Timestamp) -> GroupApplied {
        GroupApplied { applied: (LogIndex(index), Term(2)), clock, ..GroupApplied::new(SHARD) }
    }

    #[test]
    fn position_clock_and_counts_change_together() {
        let mut applied = loaded();
        applied.advance(&GroupApplied { keys: 3, bytes: 70, ..result(9, Timestamp(200)) }, COMMIT);
        assert_eq!((applied.index(), applied.term()), (COMMIT, Term(2)));
        assert_eq!(applied.clock(), Timestamp(200));
        assert_eq!((applied.database_keys(), applied.bytes()), (3, 70));
    }

    #[test]
    #[should_panic(expected = "applied backwards")]
    fn index_never_goes_back() {
        loaded().advance(&result(4, Timestamp(100)), COMMIT);
    }

    #[test]
    #[should_panic(expected = "not committed")]
    fn index_never_exceeds_the_commit_index() {
        loaded().advance(&result(10, Timestamp(100)), COMMIT);
    }

    #[test]
    #[should_panic(expected = "went back")]
    fn clock_never_goes_back() {
        loaded().advance(&result(6, Timestamp(99)), COMMIT);
    }
}
