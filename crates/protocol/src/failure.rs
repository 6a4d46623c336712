//! Why a request failed, and whether it may have had an effect.

use crate::databases::WaitCause;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{GroupId, NodeId, Outcome, Space};

/// Begins the detail of [`Failure::cache_is_slowed`]. Between nodes, only this text identifies it.
const SLOWED_CACHE: &str = "writes to database ";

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
    /// The shard refuses a ticket of this node, and all with numbers below `done`. Never sent to
    /// clients.
    TicketRefused {
        node: NodeId,
        done: u64,
    },
    /// A database has reached its quota.
    DatabaseFull,
}

/// Tells apart failures that have the same reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    UnreadReplies,
    FullLink,
    /// The reply does not belong to the request.
    WrongReply,
    /// The request has not left its node.
    Unsent,
    ReplyNotKept,
    ResultForgotten,
    ClientLeft,
    VotesLost,
    /// Other calls use the memory of the executor.
    FullExecutor,
    /// Other replies use the memory for those that shards keep.
    FullSessions,
    /// The request has waited in a link. Its node sends it again, unless the client has left.
    ArrivedLate,
    /// A try has met other work.
    KeysInUse,
    /// A reservation has lost its keys before it was answered.
    Displaced,
    /// A call that reads the time must run at the leader of its first key.
    ReadsTime,
}

impl Cause {
    const ALL: [Cause; 14] = [
        Cause::UnreadReplies,
        Cause::FullLink,
        Cause::WrongReply,
        Cause::Unsent,
        Cause::ReplyNotKept,
        Cause::ResultForgotten,
        Cause::ClientLeft,
        Cause::VotesLost,
        Cause::FullExecutor,
        Cause::FullSessions,
        Cause::ArrivedLate,
        Cause::KeysInUse,
        Cause::Displaced,
        Cause::ReadsTime,
    ];

    /// Between nodes, only this text carries the cause. So it is part of the link format.
    pub fn detail(self) -> &'static str {
        match self {
            Cause::UnreadReplies => {
                "clients of this node have too many unread bytes of replies: try again shortly"
            }
            Cause::FullLink => {
                "a link between two nodes has too many unread bytes of replies: try again shortly"
            }
            Cause::FullExecutor => {
                "other calls use all memory for calls at the key's leader, so nothing was applied: \
                 try again, or raise --memory-bytes"
            }
            Cause::FullSessions => {
                "the shard's leader keeps too many large replies: try again shortly, or raise \
                 --memory-bytes"
            }
            Cause::WrongReply => "the node answered a different request: this is a bug",
            Cause::Unsent => "the link to the shard's leader is down or full: try again",
            Cause::ArrivedLate => "the link to the shard's leader has stalled: try again",
            Cause::KeysInUse => "other requests use the same keys: try again",
            Cause::Displaced => "an older request has taken the keys: try again",
            Cause::ReadsTime => "a call that reads the time must run at its first key: try again",
            Cause::ReplyNotKept => "the write was applied, but its large reply was lost",
            Cause::ResultForgotten => "the reply was lost, and the shard no longer has the result",
            Cause::VotesLost => "the transaction has ended, but its results were lost",
            Cause::ClientLeft => "the client closed its connection while the command was waiting",
        }
    }
}

impl Failure {
    pub fn cause(&self) -> Option<Cause> {
        Cause::ALL.into_iter().find(|cause| self.detail == cause.detail())
    }

    /// Whether a node had no memory for the reply. A read can be repeated.
    pub fn lacks_space(&self) -> bool {
        matches!(self.cause(), Some(Cause::UnreadReplies | Cause::FullLink))
    }

    pub fn is_of_slowed_cache(&self) -> bool {
        self.reason == FailureReason::Overloaded && self.detail.starts_with(SLOWED_CACHE)
    }

    pub fn is_moved(&self) -> bool {
        matches!(self.reason, FailureReason::Moved(_))
    }

    pub fn too_many_unread() -> Failure {
        Failure::not_applied(FailureReason::Overloaded, Cause::UnreadReplies.detail())
    }

    pub fn link_is_full() -> Failure {
        Failure::not_applied(FailureReason::Overloaded, Cause::FullLink.detail())
    }

    pub fn executor_is_full() -> Failure {
        Failure::not_applied(FailureReason::Overloaded, Cause::FullExecutor.detail())
    }

    /// A write to a cache has waited in vain.
    pub fn cache_is_slowed(database: Space, cause: Option<WaitCause>) -> Failure {
        let detail = format!(
            "{SLOWED_CACHE}{} wait for {}: try again, or see `flotilla db list`",
            database.number(),
            cause.map_or("space or for a backup", WaitCause::describe)
        );
        Failure::not_applied(FailureReason::Overloaded, detail)
    }

    pub fn unsent() -> Failure {
        Failure::not_applied(FailureReason::Overloaded, Cause::Unsent.detail())
    }

    pub fn arrived_late() -> Failure {
        Failure::not_applied(FailureReason::Overloaded, Cause::ArrivedLate.detail())
    }

    pub fn reply_not_kept() -> Failure {
        Failure::unknown(FailureReason::Timeout, Cause::ReplyNotKept.detail())
    }

    pub fn result_forgotten() -> Failure {
        Failure::unknown(FailureReason::Timeout, Cause::ResultForgotten.detail())
    }

    pub fn votes_lost() -> Failure {
        Failure::unknown(FailureReason::Timeout, Cause::VotesLost.detail())
    }

    pub fn client_left() -> Failure {
        Failure::not_applied(FailureReason::Forbidden, Cause::ClientLeft.detail())
    }

    /// Its sender can repeat it in another way.
    pub fn busy(cause: Cause) -> Failure {
        Failure::not_applied(FailureReason::Locked, cause.detail())
    }

    /// A change of the leader has left the outcome of a write open.
    pub fn leader_changed() -> Failure {
        let detail = "the shard's leader changed while the write was in progress";
        Failure::unknown(FailureReason::Timeout, detail)
    }

    pub fn interrupted() -> Failure {
        let detail = "the command was interrupted, and has changed nothing";
        Failure::not_applied(FailureReason::Timeout, detail)
    }

    /// It borrows a reason that all releases know, and that neither invites a retry nor reports
    /// damage.
    pub fn wrong_reply(outcome: Outcome) -> Failure {
        let detail = Cause::WrongReply.detail().to_owned();
        Failure { reason: FailureReason::Forbidden, outcome, detail }
    }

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
            "a restore is in progress: wait, or run `flotilla restore` again if it was \
             interrupted; a standby serves only after `flotilla restore --promote`",
        )
    }

    /// The write may have happened.
    pub fn unknown(reason: FailureReason, detail: impl Into<String>) -> Failure {
        Failure { reason, outcome: Outcome::Unknown, detail: detail.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released nodes compare these sentences. Never change one.
    const SENTENCES: [(Cause, &str); 14] = [
        (
            Cause::UnreadReplies,
            "clients of this node have too many unread bytes of replies: try again shortly",
        ),
        (
            Cause::FullLink,
            "a link between two nodes has too many unread bytes of replies: try again shortly",
        ),
        (Cause::WrongReply, "the node answered a different request: this is a bug"),
        (Cause::Unsent, "the link to the shard's leader is down or full: try again"),
        (Cause::ReplyNotKept, "the write was applied, but its large reply was lost"),
        (Cause::ResultForgotten, "the reply was lost, and the shard no longer has the result"),
        (Cause::ClientLeft, "the client closed its connection while the command was waiting"),
        (Cause::VotesLost, "the transaction has ended, but its results were lost"),
        (
            Cause::FullExecutor,
            "other calls use all memory for calls at the key's leader, so nothing was \
             applied: try again, or raise --memory-bytes",
        ),
        (
            Cause::FullSessions,
            "the shard's leader keeps too many large replies: try again shortly, or raise \
             --memory-bytes",
        ),
        (Cause::ArrivedLate, "the link to the shard's leader has stalled: try again"),
        (Cause::KeysInUse, "other requests use the same keys: try again"),
        (Cause::Displaced, "an older request has taken the keys: try again"),
        (Cause::ReadsTime, "a call that reads the time must run at its first key: try again"),
    ];
    const INTERRUPTED: &str = "the command was interrupted, and has changed nothing";
    const SLOWED: &str = "writes to database 0 wait for something else";

    fn received(reason: FailureReason, detail: &str) -> Failure {
        let bytes = borsh::to_vec(&(reason, Outcome::NotApplied, detail)).unwrap();
        borsh::from_slice(&bytes).unwrap()
    }

    #[test]
    fn causes_keep_their_sentences() {
        for (cause, sentence) in SENTENCES {
            assert_eq!(cause.detail(), sentence);
            assert_eq!(received(FailureReason::Timeout, sentence).cause(), Some(cause));
        }
        assert_eq!(received(FailureReason::Timeout, INTERRUPTED), Failure::interrupted());
        assert!(received(FailureReason::Overloaded, SLOWED).is_of_slowed_cache());
        let slowed = Failure::cache_is_slowed(Space::DEFAULT, None);
        assert!(slowed.detail.starts_with("writes to database "));
        let similar = "other requests wait for the same keys: try again";
        assert_eq!(received(FailureReason::Locked, similar).cause(), None);
    }
}
