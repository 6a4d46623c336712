//! Ends the forwarded requests of clients that have left, and tells the executors of other nodes
//! about them. [`Waiter::is_abandoned`] has the rule, and `sessions` cancels writes.

use super::{Forwarded, Local, Router};
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, Turn};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::recipient::{ClientState, Recipient};
use flotilla_protocol::request::{Failure, Reply};
use flotilla_types::{Feature, GroupId, IdMap, NodeId};

/// The answer to an abandoned request in flight. `None` if it must wait for its outcome.
pub(super) fn early_answer(waiter: &Waiter, cx: &Context) -> Option<Failure> {
    if waiter.may_write { None } else { waiter.end_if_abandoned(cx) }
}

/// What the executor of another node can be told about the client of its call.
fn reportable_state(waiter: &Waiter, cx: &Context) -> ClientState {
    let state = waiter.client_state();
    if state >= ClientState::TimedOut && cx.control.allows(Feature::WaitedDepartures) {
        ClientState::Left
    } else if state >= ClientState::GaveUp {
        ClientState::GaveUp
    } else {
        ClientState::Open
    }
}

impl Router {
    pub(crate) fn note_departure(&mut self) {
        self.has_departures = true;
    }

    /// Call this at the end of a turn. By the next tick, a client that has left could have written
    /// again, and its old write could have followed.
    pub(crate) fn handle_departures(&mut self, cx: &Context, turn: &mut Turn) {
        if std::mem::take(&mut self.has_departures) {
            self.give_up_abandoned(cx, turn);
            self.sessions.tick(cx, turn);
        }
    }

    pub(super) fn give_up_abandoned(&mut self, cx: &Context, turn: &mut Turn) {
        let mut gave_up: IdMap<NodeId, Vec<u64>> = IdMap::new();
        let mut left: IdMap<NodeId, Vec<u64>> = IdMap::new();
        self.with_recipients.retain(|id| {
            let Some(sent) = self.forwarded.get_mut(id) else { return false };
            let Forwarded { waiter, node, request, reported, .. } = &mut **sent;
            // A read that has met many conflicts locks its keys like a write.
            let answer = if request.prepare().is_none() { early_answer(waiter, cx) } else { None };
            let state = reportable_state(waiter, cx);
            if request.call().is_some() && state > *reported {
                *reported = state;
                let reports = if state == ClientState::Left { &mut left } else { &mut gave_up };
                reports.entry(*node).or_default().push(*id);
            }
            let Some(failure) = answer else { return true };
            turn.answer(waiter.to, Reply::Failed(failure));
            self.forwarded.remove(id);
            false
        });
        for (node, ids) in gave_up {
            turn.send(node, PeerMessage::GaveUp(ids));
        }
        for (node, ids) in left {
            turn.send(node, PeerMessage::Left(ids));
        }
        self.calls.give_up_abandoned(cx, turn);
    }

    /// Those of the calls that this node runs, and of the requests of clients that it has sent on.
    fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        let sent = self.with_recipients.iter().filter_map(|id| self.forwarded.get(id));
        self.calls.waiters().chain(sent.map(|sent| &sent.waiter))
    }

    pub(super) fn end_work_of_lost_nodes(&self, cx: &Context) {
        for waiter in self.waiters().filter(|waiter| waiter.has_lost_sender(cx)) {
            waiter.end_if_remote();
        }
    }

    pub(super) fn end_closed_at_failed_shards(&self, local: Local, cx: &Context) {
        if !cx.peers.sees_fault(cx.now.instant) {
            return;
        }
        let parked =
            self.parked.iter().flat_map(|(group, all)| all.iter().map(|one| (*group, &one.waiter)));
        let sent = self.with_recipients.iter().filter_map(|id| self.forwarded.get(id));
        let sent = sent.map(|sent| (sent.group, &sent.waiter));
        for (group, waiter) in parked.chain(sent).chain(self.sessions.clients()) {
            if waiter.client_state() > ClientState::Open && self.has_failed(group, local, cx) {
                waiter.note_shard_failed(cx);
            }
        }
    }

    fn has_failed(&self, group: GroupId, local: Local, cx: &Context) -> bool {
        let answers = |node| !cx.peers.is_missed(node, cx.now.instant);
        let leads = local.replica_of(group).is_some_and(|replica| replica.is_leader);
        let has_leader = leads || self.leader_of(group, local, cx).is_some_and(answers);
        let lacks_quorum =
            cx.control.groups.get(&group).is_some_and(|one| !one.has_quorum(answers));
        !has_leader || lacks_quorum
    }

    /// This node runs the calls with these ids, or has relayed them.
    pub(crate) fn handle_report(&mut self, from: NodeId, ids: &[u64], state: ClientState) {
        self.note_departure();
        for waiter in self.waiters() {
            if let ReplyTo::Peer { node, id } = waiter.to
                && node == from
                && ids.binary_search(&id).is_ok()
                && let Some(Recipient::Client(presence)) = &waiter.recipient
            {
                presence.advance_to(state);
            }
        }
    }
}
