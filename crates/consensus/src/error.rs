//! Errors of a group.

use flotilla_types::{LogIndex, ReplicaId};

/// Why a group cannot start: its configuration is invalid, or log and store do not match.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    #[error("invalid configuration of a Raft group: {0}")]
    Config(String),
    /// The log or the store has lost data.
    #[error("the store has applied {applied}, but the log ends at {last}")]
    AppliedPastEnd { applied: LogIndex, last: LogIndex },
    /// Entries between the applied index and the start of the log are missing.
    #[error("the store has applied {applied}, but the log begins after {start}")]
    AppliedBeforeStart { applied: LogIndex, start: LogIndex },
    #[error("the log entry at {0} cannot be decoded, or does not follow the previous one")]
    Entries(LogIndex),
    #[error("invalid membership: {0}")]
    Membership(&'static str),
}

/// Why a group rejected a message. The group has not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The sender has an old membership.
    #[error("the message is for {0}")]
    OtherReplica(ReplicaId),
    /// A reply from a replica that is not in the membership of this leader or candidate.
    #[error("the sender {0} is not a member")]
    UnknownSender(ReplicaId),
    /// No correct replica sends such a message.
    #[error("invalid message: {0}")]
    Invalid(&'static str),
    /// The leader counts on entries that this replica does not have. This replica has lost entries
    /// that it acknowledged, or the leader's state is damaged.
    #[error("the leader counts on entries up to {claimed}, but the log ends at {last}")]
    CommitPastEnd { claimed: LogIndex, last: LogIndex },
    /// The leader committed another entry at this index. One of the two replicas is damaged.
    #[error("the message contradicts the committed entry at {0}")]
    Diverged(LogIndex),
}

/// Why a group rejected a proposal. Nothing was proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("not the leader")]
    NotLeader,
    /// Keep the proposal until the transfer ends. That takes at most two election timeouts and two
    /// round trips.
    #[error("leadership is being transferred")]
    Transferring,
    #[error("too many uncommitted bytes")]
    TooMuchUncommitted,
    /// An earlier membership change may not be applied yet.
    #[error("another membership change is in progress")]
    ChangePending,
    #[error("the change is not possible with the current membership")]
    ChangeImpossible,
}
