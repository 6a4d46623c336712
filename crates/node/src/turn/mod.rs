//! What the parts of a node share: [`Context`] to read, [`Turn`] to write.
//!
//! `Router`, `Coordinator`, `Shards` and `Cluster` do not know each other. Work for another part
//! becomes a [`FollowUp`], which `Node` delivers before it handles the next event.

pub mod effect;
pub mod event;

use crate::config::NodeConfig;
use crate::control::{ControlAnswer, ControlCommand, ControlState, NodeState};
use crate::peers::Peers;
use crate::protocol::access::TokenHash;
use crate::protocol::keyspace::SlotMap;
use crate::protocol::message::PeerMessage;
use crate::protocol::request::{Failure, FailureReason, Reply, Request};
use crate::protocol::scan::{ScanPart, ScanRequest};
use crate::protocol::stats::NodeStats;
use crate::protocol::transaction::TransactionId;
use crate::turn::effect::{Effects, Notice, ReplyTo, Waiter};
use crate::turn::event::Now;
use flotilla_types::{
    GroupId, Instant, Key, LogIndex, Membership, NodeId, PlantedFault, ReplicaKey, Slots, Term,
    Timestamp,
};
use std::sync::Arc;

/// What all parts can read.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    /// This node.
    pub(crate) me: NodeId,
    pub(crate) started: Instant,
    pub(crate) now: Now,
    /// The end of the last pause of this process.
    pub(crate) awake_since: Instant,
    /// The latest control state that this node has.
    pub(crate) control: ControlState,
    /// Its slots, with the releases that shards have reported since.
    pub(crate) slots: Arc<SlotMap>,
    pub(crate) peers: Peers,
    pub(crate) is_shutting_down: bool,
    /// Until then, a backup looks for a moment without writes.
    pub(crate) paused_until: Instant,
}

impl Context {
    /// For `planted_bug!`.
    pub(crate) fn has_fault(&self, fault: PlantedFault) -> bool {
        self.config.has_fault(fault)
    }

    pub(crate) fn group_of(&self, key: &Key) -> GroupId {
        self.slots.shard_of(key).group()
    }

    /// The time for an entry that is proposed now. 0, which changes no shard's clock, if the time
    /// is not known.
    pub(crate) fn time(&self) -> Timestamp {
        self.peers.time(&self.control, self.now)
    }

    /// The time by which a token expires. Clocks that are set back do not extend its life.
    pub(crate) fn token_time(&self, token: Option<TokenHash>) -> Timestamp {
        let former = token.and_then(|token| self.peers.former_time_of(token, self.now));
        self.time().max(former.unwrap_or(Timestamp(0)))
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.now.instant < self.paused_until
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.control.nodes.get(&node).is_some_and(|record| record.state == NodeState::Removed)
    }

    /// Whether another node is connected and answers.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.peers.unreachable_since(node, self.now.instant).is_none()
    }
}

/// What the parts produce until the end of the turn.
#[derive(Default)]
pub(crate) struct Turn {
    pub(crate) effects: Effects,
    pub(crate) stats: NodeStats,
    pub(crate) follow_ups: Vec<FollowUp>,
    /// The last number given to a request to another node, or to a task.
    last_number: u64,
}

/// Work for another part.
#[derive(Debug)]
pub(crate) enum FollowUp {
    /// A replica on this node can serve the request.
    Serve(LocalRequest),
    /// This node stopped leading before it proposed or served the request.
    Route { group: GroupId, waiter: Waiter, request: Request },
    /// The shard lacks slots of the request, which had no effect.
    Moved { waiter: Waiter, request: Request, released: u64 },
    /// A task has a request for the leader of a shard.
    Send { waiter: Waiter, request: Request },
    /// The reply to such a request.
    Answered { task: u64, participant: usize, reply: Reply },
    /// A shard led here has an open transaction that this node should finish.
    Finish(TransactionId, Vec<GroupId>),
    /// The group has a leader, so requests that wait for one can continue.
    LeaderFound(GroupId),
    /// Another node, or this one, asks for some shards of a scan.
    ServeScan(ScanPartRequest),
    /// This node has read its shards of a scan.
    ScanServed { part: PartId, answer: Result<ScanPart, Failure> },
    /// The control group applied commands.
    ControlApplied(ControlApplied),
    /// The control group's leader has confirmed for some seconds that this node's control state is
    /// the latest.
    ControlConfirmed,
    /// Members have changed, so the planner can continue.
    ReportSoon,
    /// Propose a command to the control group.
    Propose { command: ControlCommand, proposer: Proposer },
    /// The control group lost its quorum, and continues with its last replica, on this node.
    RecoverControl(Box<ControlRecovery>),
}

/// The task that a command for the control group belongs to.
#[derive(Clone, Copy, Debug)]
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

/// What a replica on this node knows of its group. Requests are routed by it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LocalReplica {
    /// It has data. A new replica waits for its first snapshot.
    pub(crate) is_initialized: bool,
    pub(crate) is_leader: bool,
    /// It leads and is handing its leadership over.
    pub(crate) is_transferring: bool,
    pub(crate) term: Term,
    /// The term, if it is a voter.
    pub(crate) voter_term: Option<Term>,
    pub(crate) may_serve_stale: bool,
    pub(crate) may_serve_scans: bool,
    pub(crate) leader: Option<NodeId>,
    pub(crate) leaderless_since: Option<Instant>,
}

/// Finds the replica of a group on this node.
pub(crate) type Local<'a> = &'a dyn Fn(GroupId) -> Option<LocalReplica>;

/// What this node knows of the control group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ControlGroup<'a> {
    pub(crate) leader: Option<NodeId>,
    /// This node leads it.
    pub(crate) leads: bool,
    /// This node leads it and has applied all that was committed before: its control state is the
    /// latest.
    pub(crate) is_current: bool,
    /// The term and the members, if this node has a replica.
    pub(crate) term: Term,
    pub(crate) membership: Option<&'a Membership>,
}

impl ControlGroup<'_> {
    pub(crate) fn has_replica_on(&self, node: NodeId) -> bool {
        self.membership.is_some_and(|membership| membership.replica_on(node).is_some())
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
    pub(crate) answers: Vec<(LogIndex, Term, ControlAnswer)>,
    /// The state comes from a recovery on this node, so no other node has it.
    pub(crate) is_recovered: bool,
}

impl Turn {
    /// Numbers begin at random, so that late answers to requests before a restart match none of the
    /// new ones.
    pub(crate) fn starting_at(last_number: u64) -> Turn {
        Turn { last_number, ..Turn::default() }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.effects.messages.push((to, message));
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        self.effects.notices.push(notice);
    }

    /// Answers a request once, wherever it came from.
    pub(crate) fn answer(&mut self, to: ReplyTo, reply: Reply) {
        match to {
            ReplyTo::Local(ticket) => self.effects.replies.push((ticket, reply)),
            ReplyTo::Task { task, participant } => {
                self.follow_ups.push(FollowUp::Answered { task, participant, reply })
            }
            ReplyTo::Peer { node, id } => {
                self.send(node, PeerMessage::Reply { id, reply, leader: None })
            }
        }
    }

    /// Answers a request that was certainly not applied.
    pub(crate) fn refuse(&mut self, to: ReplyTo, reason: FailureReason, detail: impl Into<String>) {
        self.answer(to, Reply::Failed(Failure::not_applied(reason, detail)));
    }

    pub(crate) fn moved(&mut self, waiter: Waiter, request: Request, released: u64) {
        self.follow_ups.push(FollowUp::Moved { waiter, request, released });
    }

    pub(crate) fn route(&mut self, group: GroupId, waiter: Waiter, request: Request) {
        self.follow_ups.push(FollowUp::Route { group, waiter, request });
    }
}
