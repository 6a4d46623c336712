//! The entries that the node passes to the applier, and their results.

use super::changes::ChangeRun;
use super::effort::Effort;
use super::idempotency::IdempotencyUsage;
use crate::maintenance::scrub::ScrubMark;
use crate::transaction::open::TransactionChange;
use flotilla_control::{ControlAnswer, ControlChange, ControlState};
use flotilla_protocol::counts::SpaceCounts;
use flotilla_protocol::databases::Tally;
use flotilla_protocol::migration::Departure;
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::request::Reply;
use flotilla_protocol::restore::RestoreState;
use flotilla_protocol::watch::{Mark, Position};
use flotilla_types::index::Indexes;
use flotilla_types::wire::DecodeError;
use flotilla_types::{Entry, LogIndex, Membership, ReplicaKey, Term, Timestamp};
use std::sync::Arc;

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
    /// The commands that changed it, for the copies of other nodes.
    pub control_changes: Vec<ControlChange>,
    /// The results of control commands, if they were requested.
    pub control_answers: Vec<(LogIndex, Term, ControlAnswer)>,
    /// The last index in this job at which replicas compare their digests, with the digest there.
    pub marked_digest: Option<(LogIndex, u64)>,
    /// The last scrub mark in this job.
    pub scrub: Option<ScrubMark>,
    /// The number of keys.
    pub keys: u64,
    pub spaces: SpaceCounts,
    /// Whether the shard may have got a garbage marker.
    pub has_new_marker: bool,
    /// The bytes in keys and values.
    pub bytes: u64,
    pub tally: Option<Tally>,
    pub indexes: Indexes,
    /// The shard's clock.
    pub clock: Timestamp,
    /// The earliest deadline that these entries set.
    pub deadline: Option<Timestamp>,
    pub effort: Effort,
    pub idempotency: IdempotencyUsage,
    pub session_bytes: usize,
    /// The replica applies no further entries.
    pub stopped: Option<StopReason>,
}

impl GroupApplied {
    /// The result before the first entry.
    pub fn new(replica: ReplicaKey) -> GroupApplied {
        GroupApplied {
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
            control_changes: Vec::new(),
            control_answers: Vec::new(),
            marked_digest: None,
            scrub: None,
            keys: 0,
            spaces: SpaceCounts::default(),
            has_new_marker: false,
            bytes: 0,
            tally: None,
            indexes: Indexes::default(),
            clock: Timestamp(0),
            deadline: None,
            effort: Effort::default(),
            idempotency: IdempotencyUsage::default(),
            session_bytes: 0,
            stopped: None,
        }
    }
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
