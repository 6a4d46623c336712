//! What the router and its sessions may do with each kind of request.

use flotilla_protocol::request::Request;
use flotilla_protocol::terms::Terms;
use flotilla_protocol::transaction::{ShardRead, ShardWrite};

#[derive(Clone, Copy, Debug)]
pub(super) struct Handling {
    /// It is the write of a client, which needs a ticket and a stamp.
    pub(super) changes_keys: bool,
    /// Whether it may be sent again although it may have arrived.
    pub(super) is_safe_to_repeat: bool,
    pub(super) without_leader: WithoutLeader,
    /// For a request without a ticket. A session always recovers.
    pub(super) at_former_leader: AtFormerLeader,
    /// It ends as soon as its leader is unreachable, because its sender can ask the next one.
    pub(super) leaves_silent_leader: bool,
    /// Its leader keeps it until something happens, so a long wait shows no fault.
    pub(super) is_long_poll: bool,
}

/// What a request does if no leader is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WithoutLeader {
    Waits,
    /// It blocks keys of other shards. So only a large one waits, and only for space in its link.
    WaitsOnlyForLink,
    Fails,
}

/// What a request does if the node that has it may no longer lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AtFormerLeader {
    /// It leaves, and is repeated, or its sender finds out its outcome.
    Recovers,
    /// Leaving costs its client the outcome.
    LosesOutcome,
    Stays,
}

const READ: Handling = Handling {
    changes_keys: false,
    is_safe_to_repeat: true,
    without_leader: WithoutLeader::Waits,
    at_former_leader: AtFormerLeader::Recovers,
    leaves_silent_leader: false,
    is_long_poll: false,
};
/// Its sender repeats it.
const STEP: Handling =
    Handling { is_safe_to_repeat: false, at_former_leader: AtFormerLeader::LosesOutcome, ..READ };
const WRITE: Handling = Handling { changes_keys: true, ..STEP };

impl Handling {
    #[inline]
    pub(super) fn of(request: &Request, terms: &Terms) -> Handling {
        match request {
            Request::Get { .. }
            | Request::GetStale { .. }
            | Request::GetBatch(..)
            | Request::Scan(_)
            | Request::ClusterStatus
            | Request::Pause(_)
            | Request::Ask(_) => READ,
            Request::Join(_) | Request::Admin(_) => {
                Handling { at_former_leader: AtFormerLeader::Stays, ..READ }
            }
            Request::Transaction(transaction) if transaction.is_read_only() => READ,
            Request::Write(_) | Request::PutBatch(..) | Request::Transaction(_) => WRITE,
            Request::Call(call) => Handling::of_call(call.may_write, terms),
            Request::WriteShard(_, step) => Handling::of_step(step),
            Request::ReadShard(_, read) => Handling::of_read(read),
        }
    }

    #[inline]
    fn of_call(may_write: bool, terms: &Terms) -> Handling {
        // A guest needs no home.
        let without_leader =
            if terms.is_guest() { WithoutLeader::Fails } else { WithoutLeader::Waits };
        if !may_write {
            return Handling { without_leader, ..READ };
        }
        // The executor could still commit after the client has got an error.
        Handling { without_leader, at_former_leader: AtFormerLeader::Stays, ..WRITE }
    }

    #[inline]
    fn of_step(step: &ShardWrite) -> Handling {
        match step {
            ShardWrite::Run(_) => WRITE,
            ShardWrite::Prepare(_) => {
                Handling { without_leader: WithoutLeader::WaitsOnlyForLink, ..WRITE }
            }
            ShardWrite::Session(_) => READ,
            ShardWrite::Resolve(..)
            | ShardWrite::Forget(_)
            | ShardWrite::Fence(_)
            | ShardWrite::Restore(_)
            | ShardWrite::Database(_)
            | ShardWrite::Index(_)
            | ShardWrite::Migrate(_) => STEP,
        }
    }

    #[inline]
    fn of_read(read: &ShardRead) -> Handling {
        match read {
            // It has other shards too.
            ShardRead::Watch(_) => Handling {
                without_leader: WithoutLeader::Fails,
                leaves_silent_leader: true,
                is_long_poll: true,
                ..READ
            },
            ShardRead::Reserve(_) => Handling {
                without_leader: WithoutLeader::WaitsOnlyForLink,
                leaves_silent_leader: true,
                ..READ
            },
            ShardRead::Part { .. }
            | ShardRead::Peek(_)
            | ShardRead::Search(_)
            | ShardRead::List(_)
            | ShardRead::Deadlines(_)
            | ShardRead::Sizes(_)
            | ShardRead::Page(_)
            | ShardRead::State(_)
            | ShardRead::Counts(_)
            | ShardRead::SaveCursor(..)
            | ShardRead::LoadCursor(_)
            | ShardRead::OfferHome(_)
            | ShardRead::Renew(_)
            | ShardRead::Release(_) => READ,
        }
    }
}
