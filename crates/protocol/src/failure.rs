//! Why a request failed, and whether it may have had an effect.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{GroupId, Outcome};

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Failure {
    pub reason: FailureReason,
    /// Whether the write can have happened; [`Outcome::NotApplied`] for requests that do not write.
    pub outcome: Outcome,
    /// One line for the user: the failure and the next step.
    pub detail: String,
}

/// Each reason has its own error code and HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum FailureReason {
    /// The shard has no quorum, or this node cannot reach its leader.
    NoQuorum,
    Timeout,
    /// Too many requests are in progress.
    Overloaded,
    DiskFull,
    /// Stored data failed its checksum.
    Damaged,
    ShuttingDown,
    /// The node does not lead the shard and has not proposed the write. Never sent to clients.
    NotLeader,
    TooLarge,
    /// The cluster does not accept the node, or the token was revoked.
    Forbidden,
    /// A transaction has locked a key.
    Locked,
    /// A restore has closed the shard.
    Restoring,
    /// The shard does not own a slot. Has the number of its last migration whose slots are
    /// released.
    Moved(u64),
    /// After a restore, requests with an `Idempotency-Key` must wait for this many seconds.
    Restored(u32),
}

impl Failure {
    /// The request had no effect.
    pub fn not_applied(reason: FailureReason, detail: impl Into<String>) -> Failure {
        Failure { reason, outcome: Outcome::NotApplied, detail: detail.into() }
    }

    pub fn no_leader(group: GroupId) -> Failure {
        let detail = format!(
            "no leader of {group} could be reached in time: a majority of its replicas may be \
             down or cut off"
        );
        Failure::not_applied(FailureReason::NoQuorum, detail)
    }

    pub fn moved(released: u64) -> Failure {
        Failure::not_applied(
            FailureReason::Moved(released),
            "the keys are moving to another shard: try again, or see `flotilla cluster status`",
        )
    }

    /// Like [`Failure::moved`], without a new owner.
    pub fn migrating() -> Failure {
        Failure::moved(0)
    }

    pub fn restoring() -> Failure {
        Failure::not_applied(
            FailureReason::Restoring,
            "a restore is in progress: wait, or run `flotilla restore` again if it was interrupted",
        )
    }

    /// The write may have happened.
    pub fn unknown(reason: FailureReason, detail: impl Into<String>) -> Failure {
        Failure { reason, outcome: Outcome::Unknown, detail: detail.into() }
    }
}
