//! Asks who leads a group, if neither a replica here nor the answers to clients show that.
//!
//! An inquiry is a read that any leader answers at once from its memory: that of a cursor.

use super::leaders::any_relay;
use super::{Forwarded, Hop, Local, Router};
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, Turn};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::ShardRead;
use flotilla_types::{GroupId, IdMap, Instant, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// Marks an inquiry. No task has this number, so its failures are dropped.
pub(super) const INQUIRER: ReplyTo = ReplyTo::Task { task: 0, participant: 0 };
const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Inquiries {
    next_at: Instant,
    rounds: usize,
    leader_reached_at: Option<Instant>,
}

impl Router {
    /// When this node last reached the leader of any group, directly or through a relay.
    pub(crate) fn leader_reached_at(&self) -> Option<Instant> {
        self.inquiries.leader_reached_at
    }

    pub(crate) fn note_leader_reached(&mut self, at: Instant) {
        self.inquiries.leader_reached_at = self.leader_reached_at().max(Some(at));
    }

    pub(super) fn inquire(&mut self, local: Local, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        if now < self.inquiries.next_at {
            return;
        }
        self.inquiries.next_at = now + INTERVAL;
        self.inquiries.rounds += 1;
        let mut hops = self.overdue(local, cx);
        let groups = &cx.control.groups;
        if self.leader_reached_at().unwrap_or(cx.started) + INTERVAL <= now
            && let Some(group) = groups.keys().nth(self.inquiries.rounds % groups.len())
            && let Some(hop) = self.next_hop(*group, None, local, cx)
        {
            hops.insert(*group, hop);
        }
        // Without a replica here, requests wait until a relay has answered such an inquiry.
        for group in groups.keys().filter(|group| local.replica_of(**group).is_none()) {
            if self.reachable_leader_of(*group, local, cx).is_none()
                && let Some(node) = any_relay(self.inquiries.rounds, cx)
            {
                hops.insert(*group, Hop { node, is_relay: true });
            }
        }
        for (group, hop) in hops {
            let request = Request::ReadShard(group, Arc::new(ShardRead::LoadCursor(0)));
            self.forward(
                hop,
                group,
                Waiter::new(INQUIRER, now + TIMEOUT),
                request,
                local,
                cx,
                turn,
            );
        }
    }

    /// The groups whose requests may wait at a former leader, for example for its disk.
    fn overdue(&self, local: Local, cx: &Context) -> IdMap<GroupId, Hop> {
        let mut hops = IdMap::new();
        for sent in
            self.forwarded.values().take_while(|sent| cx.now.instant >= sent.sent_at + INTERVAL)
        {
            if sent.waits_at_leader() && local.replica_of(sent.group).is_none() {
                hops.insert(sent.group, Hop::direct(sent.node));
            }
        }
        hops
    }

    /// Requests that went to another node before the inquiry `id` wait at a former leader.
    pub(super) fn handle_inquiry_answer(
        &mut self,
        group: GroupId,
        id: u64,
        leader: NodeId,
        reply: &Reply,
        cx: &Context,
    ) {
        if matches!(reply, Reply::Failed(_)) {
            return;
        }
        self.note_leader_reached(cx.now.instant);
        for (_, sent) in self.forwarded.range_mut(..id) {
            if sent.group == group && sent.waits_at_leader() && sent.node != leader {
                sent.superseded_at.get_or_insert(cx.now.instant);
                self.has_new_leaders = true;
            }
        }
    }
}

impl Forwarded {
    /// Whether a client waits for its node as the leader. A relay notices a new leader itself.
    fn waits_at_leader(&self) -> bool {
        !self.is_relayed && !self.handling().is_long_poll && self.waiter.to != INQUIRER
    }
}
