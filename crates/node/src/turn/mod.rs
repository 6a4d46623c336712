//! What the parts of a node share: [`Context`] to read, [`Turn`] to write.
//!
//! `Router`, `Coordinator`, `Shards` and `Cluster` do not know each other. Work for another part
//! becomes a [`FollowUp`], which `Node` delivers before it handles the next event.

mod context;
pub mod effect;
pub mod event;
mod follow_up;
pub(crate) mod lock_check;
mod waiter;

pub use context::QuickRead;
pub(crate) use context::{Context, ControlGroup, Fitness, LocalReplica};
pub(crate) use follow_up::{
    ControlApplied, ControlRecovery, FollowUp, LocalRequest, PartId, Proposer, ScanPartRequest,
};

use crate::turn::effect::{Effects, Notice, ReplyTo, Waiter};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::stats::NodeStats;
use flotilla_types::{GroupId, NodeId};

/// What the parts produce until the end of the turn.
#[derive(Default)]
pub(crate) struct Turn {
    pub(crate) effects: Effects,
    pub(crate) stats: NodeStats,
    pub(crate) follow_ups: Vec<FollowUp>,
    /// The last number given to a request to another node, or to a task.
    last_number: u64,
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
            ReplyTo::Local(reply_id) => self.effects.replies.push((reply_id, reply)),
            ReplyTo::Task { task, participant } => {
                self.follow_ups.push(FollowUp::Answered { task, participant, reply })
            }
            ReplyTo::SessionStep(group) => {
                self.follow_ups.push(FollowUp::SessionStepAnswered(group, reply))
            }
            ReplyTo::Session { group, number } => {
                self.follow_ups.push(FollowUp::SessionAnswered { group, number, reply })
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
