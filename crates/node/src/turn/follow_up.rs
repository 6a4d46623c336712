//! The work that one part of a node passes to another.

use crate::turn::effect::Waiter;
use flotilla_control::{ControlAnswer, ControlChange, ControlCommand, ControlState};
use flotilla_protocol::message::ScanForward;
use flotilla_protocol::request::{Failure, Reply, Request};
use flotilla_protocol::scan::{ScanPart, ScanRequest};
use flotilla_protocol::search::HoldId;
use flotilla_protocol::transaction::TransactionId;
use flotilla_types::{GroupId, Instant, LogIndex, NodeId, ReplicaKey, Slots, Term};
use std::sync::Arc;
use std::time::Duration;

/// Work for another part.
#[derive(Debug)]
pub(crate) enum FollowUp {
    /// A replica on this node can serve the request.
    Serve(LocalRequest),
    /// This node stopped leading before it proposed or served the request.
    Route {
        group: GroupId,
        waiter: Waiter,
        request: Request,
    },
    /// The shard lacks slots of the request, which had no effect.
    Moved {
        waiter: Waiter,
        request: Request,
        released: u64,
    },
    /// The migration with this number has released slots that a scan has asked for.
    SlotsReleased(u64),
    /// A task has a request for the leader of a shard.
    Send {
        waiter: Waiter,
        request: Request,
    },
    /// The reply to such a request.
    Answered {
        task: u64,
        participant: usize,
        reply: Reply,
    },
    /// The reply to a write of a session.
    SessionAnswered {
        group: GroupId,
        number: u64,
        reply: Reply,
    },
    SessionStepAnswered(GroupId, Reply),
    /// A shard led here has an open transaction that this node should finish.
    Finish(TransactionId, Vec<GroupId>),
    /// The group has a leader, so requests that wait for one can continue.
    LeaderFound(GroupId),
    /// A search has had its second round in the shard, so its writers may continue.
    LeaveHold(GroupId, HoldId),
    /// Another node, or this one, asks for some shards of a scan.
    ServeScan(ScanPartRequest),
    /// This node has read its shards of a scan.
    ScanServed {
        part: PartId,
        answer: Result<ScanPart, Failure>,
    },
    /// The control group applied commands.
    ControlApplied(ControlApplied),
    /// The control group's leader has confirmed for some seconds that this node's control state is
    /// the latest.
    ControlConfirmed,
    /// Members have changed, so the planner can continue.
    ReportSoon,
    /// Propose a command to the control group.
    Propose {
        command: ControlCommand,
        proposer: Proposer,
    },
    /// The control group lost its quorum, and continues with its last replica, on this node.
    RecoverControl(Box<ControlRecovery>),
}

/// The task that a command for the control group belongs to.
#[derive(Clone, Debug)]
pub(crate) enum Proposer {
    Planner,
    /// The operator request that is decided now.
    Operator,
    /// The join that this client waits for.
    Join(Waiter),
    Recovery,
}

/// A request for a replica on this node.
#[derive(Debug)]
pub(crate) struct LocalRequest {
    pub(crate) group: GroupId,
    pub(crate) waiter: Waiter,
    pub(crate) request: Request,
    /// A node whose voter was in this term when it forwarded the request.
    pub(crate) confirmed_by: Option<(NodeId, Term)>,
}

/// A part of a scan: the node that asks for it, and that node's number for it.
pub(crate) type PartId = (NodeId, u64);

/// A request for some shards of a scan.
#[derive(Debug)]
pub(crate) struct ScanPartRequest {
    pub(crate) id: PartId,
    pub(crate) groups: Vec<(GroupId, Slots)>,
    pub(crate) request: ScanRequest,
    pub(crate) expires: Instant,
}

impl ScanPartRequest {
    pub(crate) fn of(from: NodeId, scan: ScanForward, now: Instant) -> ScanPartRequest {
        let ScanForward { number, expires_in_ms, groups, request } = scan;
        let expires = now + Duration::from_millis(expires_in_ms.into());
        ScanPartRequest { id: (from, number), groups, request, expires }
    }
}

/// Makes the last replica of the control group its only voter.
#[derive(Debug)]
pub(crate) struct ControlRecovery {
    /// The new voter.
    pub(crate) to: ReplicaKey,
    /// The last replica. `None`: none is left.
    pub(crate) from: Option<ReplicaKey>,
    /// The latest control state that any node has.
    pub(crate) copy: ControlState,
    /// The first command that the recovered group applies.
    pub(crate) command: ControlCommand,
}

/// What the control group applied.
#[derive(Debug, Default)]
pub(crate) struct ControlApplied {
    pub(crate) state: Option<Arc<ControlState>>,
    /// The commands that led to the state. Empty after a snapshot or a recovery.
    pub(crate) changes: Vec<ControlChange>,
    pub(crate) answers: Vec<(LogIndex, Term, ControlAnswer)>,
    /// The state comes from a recovery on this node, so no other node has it.
    pub(crate) is_recovered: bool,
}
