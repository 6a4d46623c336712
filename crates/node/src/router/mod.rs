//! Sends each request to the leader of its shard.
//!
//! A request is in exactly one place: parked until a leader is known, forwarded to another node, or
//! accepted by a replica on this node. It is answered once. A write is sent again only if the other
//! node answered that it did not propose it, or if `sessions` has cancelled the attempt.

mod calls;
mod handling;
mod inquiries;
mod leaders;
mod merge;
mod questions;
mod recipients;
mod relayed_scans;
mod scan;
mod sessions;
#[cfg(test)]
mod tests;
mod unanswered;

use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, FollowUp, LocalReplica, LocalRequest, Turn};
use calls::Calls;
use flotilla_protocol::message::{Forward, PeerMessage, Stamp};
use flotilla_protocol::recipient::{ClientState, Presence, Recipient};
use flotilla_protocol::request::{Cause, Failure, FailureReason, Reply, Request};
use flotilla_types::failure_detection::PAUSE_MIN;
use flotilla_types::{GroupId, IdMap, Instant, NodeId, Outcome, Term, planted_bug};
use handling::Handling;
use inquiries::Inquiries;
pub use merge::merge;
use questions::Questions;
use relayed_scans::RelayedScans;
use scan::Scans;
use sessions::Sessions;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

/// The time between two relays that did not reach the leader either.
const RELAY_PAUSE: Duration = Duration::from_millis(250);
/// A request that did not fit into its link tries again after this time, until the margin before
/// its deadline.
const UNSENT_PAUSE: Duration = Duration::from_millis(40);
const UNSENT_MARGIN: Duration = Duration::from_secs(1);
/// A former leader that still runs has answered after this time.
const FORMER_LEADER_TIME: Duration = Duration::from_millis(150);
const NOT_LEADER: &str = "another node leads the shard";

/// The replicas on this node.
pub(crate) trait LocalReplicas {
    fn replica_of(&self, group: GroupId) -> Option<LocalReplica>;
}

impl<F: Fn(GroupId) -> Option<LocalReplica>> LocalReplicas for F {
    fn replica_of(&self, group: GroupId) -> Option<LocalReplica> {
        self(group)
    }
}

type Local<'a> = &'a dyn LocalReplicas;

/// The requests of this node's clients that no replica on this node has accepted, and relayed
/// requests of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Router {
    /// Requests that wait until a leader is known.
    parked: IdMap<GroupId, Vec<Parked>>,
    /// Boxed, because the map moves its values around.
    forwarded: BTreeMap<u64, Box<Forwarded>>,
    /// None of them expires earlier.
    next_expiry: Instant,
    /// The ids of those with a recipient, in order. Each tick removes the ones that have ended.
    with_recipients: Vec<u64>,
    /// Whether a client has given up in this turn.
    has_departures: bool,
    /// Whether forwarded requests may wait for a former leader.
    has_new_leaders: bool,
    /// The node to ask if no replica here knows a reachable leader: that leader, or a relay.
    hints: IdMap<GroupId, NodeId>,
    /// Groups whose leader this node does not reach, while other nodes may.
    cut_off: IdMap<GroupId, CutOff>,
    /// After a refusal, requests take slow links too: the quicker way may not lead to the leader.
    no_detours_until: Instant,
    scans: Scans,
    relayed_scans: RelayedScans,
    inquiries: Inquiries,
    pub(crate) calls: Calls,
    pub(crate) sessions: Sessions,
    pub(crate) questions: Questions,
}

#[derive(Debug)]
struct CutOff {
    /// A relay has answered. Until then, one small request at a time looks for one.
    has_relay: bool,
    next_try: Instant,
}

/// The node that gets a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hop {
    node: NodeId,
    /// It is not expected to lead, but to pass the request on.
    is_relay: bool,
}

impl Hop {
    fn direct(node: NodeId) -> Hop {
        Hop { node, is_relay: false }
    }
}

#[derive(Debug)]
struct Parked {
    waiter: Waiter,
    request: Request,
    /// The request is not routed earlier, unless the leader changes.
    not_before: Instant,
}

#[derive(Debug)]
struct Forwarded {
    waiter: Waiter,
    node: NodeId,
    is_relayed: bool,
    sent_at: Instant,
    group: GroupId,
    request: Request,
    /// The term of the replica on this node when the request left.
    term: Term,
    /// Since when another node is known to lead the group.
    superseded_at: Option<Instant>,
    /// What `node` knows about the client.
    reported: ClientState,
}

impl Forwarded {
    fn handling(&self) -> Handling {
        Handling::of(&self.request, &self.waiter.terms)
    }
}

impl Router {
    /// `run` is random.
    pub(crate) fn new(run: u32) -> Router {
        Router { sessions: Sessions::new(run), ..Router::default() }
    }

    /// Routes a request of this node. A write gets a ticket first.
    pub(crate) fn send(
        &mut self,
        waiter: Waiter,
        request: Request,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let waiter = self.sessions.begin(waiter, &request, cx);
        self.route(waiter, request, local, cx, turn);
    }

    /// Passes a request to its shard's leader, on this node or another one, or parks it until a
    /// leader is known.
    fn route(
        &mut self,
        waiter: Waiter,
        request: Request,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let group = group_of(&request, cx);
        if waiter.ticket.is_some_and(|ticket| ticket.group != group) && !waiter.terms.is_guest() {
            return turn.moved(waiter, request, 0);
        }
        if let Some(failure) = waiter.end_if_abandoned(cx) {
            return unanswered::refuse(&waiter, &request, failure, turn);
        }
        if let Some(end) = waiter.held_after_wake_until(cx) {
            return self.park(group, waiter, request, end, cx, turn);
        }
        // One lookup for all the steps below.
        let found = local.replica_of(group);
        let local: Local = &|_| found;
        let replica = found.unwrap_or_default();
        let may_serve = replica.is_leader && !replica.is_transferring;
        if matches!(request, Request::GetStale { .. }) && !waiter.has_missed_slots {
            if replica.may_serve_stale {
                return serve(group, waiter, request, turn);
            }
            if let Some(node) = self.stale_reader(group, local, cx) {
                return self.forward(Hop::direct(node), group, waiter, request, local, cx, turn);
            }
        }
        if may_serve {
            return serve(group, waiter, request, turn);
        }
        match self.next_hop(group, Some(&request), local, cx) {
            Some(hop) => {
                if self.reachable_leader_of(group, local, cx).is_none() {
                    self.note_relay_tried(group, cx);
                }
                self.forward(hop, group, waiter, request, local, cx, turn);
            }
            None if cx.control.is_dropped(group) => turn.moved(waiter, request, 0),
            None => self.park(group, waiter, request, Instant::ZERO, cx, turn),
        }
    }

    fn park(
        &mut self,
        group: GroupId,
        waiter: Waiter,
        request: Request,
        not_before: Instant,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // A pause for a full link is no fault.
        if not_before == Instant::ZERO {
            cx.note_held_up();
        }
        if request.is_batch() {
            return turn.answer(waiter.to, Reply::Failed(Failure::interrupted()));
        }
        self.parked.entry(group).or_default().push(Parked { waiter, request, not_before });
    }

    #[expect(clippy::too_many_arguments, reason = "the request, its way, and what every part gets")]
    fn forward(
        &mut self,
        Hop { node, is_relay }: Hop,
        group: GroupId,
        waiter: Waiter,
        request: Request,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        turn.stats.forwarded += request.count() as u64;
        let id = turn.next_number();
        let LocalReplica { term, voter_term, .. } = local.replica_of(group).unwrap_or_default();
        let expires_in_ms = waiter.expires.saturating_since(cx.now.instant).as_millis() as u32;
        let handling = Handling::of(&request, &waiter.terms);
        let needs_stamp =
            waiter.may_write && (handling.changes_keys || matches!(request, Request::Admin(_)));
        let stamp = Stamp { sent_at: cx.now.instant, refusals: waiter.late_arrivals };
        let forward = Forward {
            id,
            expires_in_ms,
            group,
            term: voter_term,
            may_relay: is_relay && !waiter.is_of_peer(),
            ticket: waiter.ticket,
            stamp: needs_stamp.then_some(stamp),
            privileges: waiter.terms.privileges(),
            request: request.clone(),
        };
        self.next_expiry = self.next_expiry.min(waiter.expires);
        if waiter.recipient.is_some() && !handling.is_long_poll {
            self.with_recipients.push(id);
        }
        let sent = Box::new(Forwarded {
            waiter,
            node,
            is_relayed: is_relay,
            sent_at: cx.now.instant,
            group,
            request,
            term,
            superseded_at: None,
            reported: ClientState::Open,
        });
        let replaced = self.forwarded.insert(id, sent);
        assert!(replaced.is_none(), "each forwarded request has its own id");
        turn.send(node, PeerMessage::Forward(forward));
    }

    /// Another node believes that this one leads a shard, or asks it to relay a request to the
    /// leader.
    pub(crate) fn handle_forward(
        &mut self,
        from: NodeId,
        forward: Forward,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let waiter = waiter_of(from, &forward, cx.now.instant);
        let Forward { id, group, term, may_relay, mut stamp, request, .. } = forward;
        planted_bug!(cx, LateWriteAccepted, stamp = None);
        if stamp.is_some_and(|stamp| cx.peers.has_waited_in_link(from, stamp)) {
            return turn.answer(waiter.to, Reply::Failed(Failure::arrived_late()));
        }
        let replica = local.replica_of(group).unwrap_or_default();
        let may_serve = replica.is_leader && !replica.is_transferring && !cx.is_shutting_down;
        if may_serve || (replica.may_serve_stale && matches!(request, Request::GetStale { .. })) {
            turn.stats.served_for_peers += request.count() as u64;
            let confirmed_by = term.map(|term| (from, term));
            let request = LocalRequest { group, waiter, request, confirmed_by };
            return turn.follow_ups.push(FollowUp::Serve(request));
        }
        match self.reachable_leader_of(group, local, cx).filter(|node| may_relay && *node != from) {
            Some(leader) => {
                self.forward(Hop::direct(leader), group, waiter, request, local, cx, turn)
            }
            None => Router::refuse_as_not_leader(from, id, group, local, cx, turn),
        }
    }

    fn refuse_as_not_leader(
        from: NodeId,
        id: u64,
        group: GroupId,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // Without the hint: two nodes that have lost their replicas could name each other forever.
        let leader = Router::leader_with(None, group, local, cx);
        let reply = Reply::Failed(Failure::not_applied(FailureReason::NotLeader, NOT_LEADER));
        turn.send(from, PeerMessage::Reply { id, reply, leader });
    }

    pub(crate) fn handle_reply(
        &mut self,
        from: NodeId,
        (id, reply, leader): (u64, Reply, Option<NodeId>),
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let sent = match self.forwarded.entry(id) {
            Entry::Occupied(forwarded) if forwarded.get().node == from => *forwarded.remove(),
            _ => return, // It was answered when its time ran out or the link broke.
        };
        let Forwarded { mut waiter, group, request, sent_at, reported, .. } = sent;
        match reply {
            Reply::Failed(Failure { reason: FailureReason::NotLeader, .. }) => {
                let not_before = self.note_not_leader(group, from, leader, cx);
                // The replica here may have found the new leader while the request was on its way.
                let successor = local
                    .replica_of(group)
                    .filter(|replica| replica.is_initialized)
                    .and_then(|replica| replica.leader);
                let is_found = successor.is_some_and(|node| node != from && cx.is_reachable(node));
                waiter.was_interrupted = true;
                if is_found && !self.cut_off.contains_key(&group) && !waiter.is_of_peer() {
                    self.route(waiter, request, local, cx, turn)
                } else {
                    self.park_or_refuse(group, waiter, request, not_before, cx, turn)
                }
            }
            Reply::Failed(Failure { reason: FailureReason::Moved(released), .. }) => {
                turn.moved(waiter, request, released)
            }
            Reply::Failed(Failure {
                reason: FailureReason::ShuttingDown,
                outcome: Outcome::NotApplied,
                ..
            }) if !waiter.is_of_peer() => {
                self.park(group, waiter, request, Instant::ZERO, cx, turn);
            }
            Reply::Failed(failure)
                if failure.cause() == Some(Cause::ArrivedLate) && !waiter.is_of_peer() =>
            {
                let is_departure_reported = reported > ClientState::Open;
                if is_departure_reported || cx.now.instant >= sent_at + PAUSE_MIN {
                    waiter.end_if_closed(cx);
                }
                // The departure of one client is no fault for the others.
                if !is_departure_reported {
                    cx.note_held_up();
                }
                waiter.late_arrivals = waiter.late_arrivals.saturating_add(1);
                self.route(waiter, request, local, cx, turn);
            }
            // The leader may have just died or frozen.
            Reply::Failed(failure)
                if failure.cause() == Some(Cause::Unsent)
                    && waiter.expires > cx.now.instant + UNSENT_MARGIN =>
            {
                self.park_or_refuse(
                    group,
                    waiter,
                    request,
                    cx.now.instant + UNSENT_PAUSE,
                    cx,
                    turn,
                );
            }
            reply => {
                // A relay may have failed by itself.
                let is_of_leader = leader.is_some() || !matches!(reply, Reply::Failed(_));
                if is_of_leader && !matches!(request, Request::GetStale { .. }) {
                    self.note_answer(group, from, leader, local, cx);
                }
                if waiter.to == inquiries::INQUIRER {
                    self.handle_inquiry_answer(group, id, leader.unwrap_or(from), &reply, cx);
                } else if let ReplyTo::Peer { node, id } = waiter.to {
                    let reply = match reply {
                        Reply::Failed(Failure { outcome: Outcome::NotApplied, .. })
                            if let Some(failure) = waiter.end_if_abandoned(cx) =>
                        {
                            Reply::Failed(failure)
                        }
                        reply => reply,
                    };
                    turn.send(node, PeerMessage::Reply { id, reply, leader: Some(from) });
                } else if let Reply::Failed(failure) = reply {
                    unanswered::refuse(&waiter, &request, failure, turn);
                } else {
                    turn.answer(waiter.to, reply);
                }
            }
        }
    }

    /// Handles a request that was certainly not applied. A relayed request waits at the node that
    /// it came from.
    fn park_or_refuse(
        &mut self,
        group: GroupId,
        waiter: Waiter,
        request: Request,
        not_before: Instant,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if waiter.is_of_peer() {
            turn.refuse(waiter.to, FailureReason::NotLeader, NOT_LEADER);
        } else {
            self.park(group, waiter, request, not_before, cx, turn);
        }
    }

    /// A replica on this node accepted the request, but stopped leading before it proposed or
    /// served it.
    pub(crate) fn route_again(
        &mut self,
        group: GroupId,
        mut waiter: Waiter,
        request: Request,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // A reservation ends with the leadership. The relief also holds at the next leader.
        waiter.terms.change(|terms| terms.reservation = None);
        match waiter.to {
            ReplyTo::Peer { node, id } => {
                Router::refuse_as_not_leader(node, id, group, local, cx, turn)
            }
            // The new leader is known by the end of the turn.
            _ => self.park(
                group,
                Waiter { was_interrupted: true, ..waiter },
                request,
                Instant::ZERO,
                cx,
                turn,
            ),
        }
    }

    /// Routes the parked requests whose leader is known now.
    fn retry_parked(&mut self, local: Local, cx: &Context, turn: &mut Turn) {
        for (group, parked) in std::mem::take(&mut self.parked) {
            let leads_here = local.replica_of(group).is_some_and(|replica| replica.is_leader);
            let is_known = leads_here || cx.control.is_dropped(group);
            for Parked { waiter, request, not_before } in parked {
                let has_moved = group_of(&request, cx) != group;
                let has_hop = || self.next_hop(group, Some(&request), local, cx).is_some();
                if not_before <= cx.now.instant && (is_known || has_moved || has_hop()) {
                    self.route(waiter, request, local, cx, turn);
                } else {
                    self.park(group, waiter, request, not_before, cx, turn);
                }
            }
        }
    }

    /// A replica on this node has found its group's leader.
    pub(crate) fn handle_leader_found(
        &mut self,
        group: GroupId,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.has_new_leaders = true;
        self.cut_off.remove(&group);
        for Parked { waiter, request, .. } in self.parked.remove(&group).unwrap_or_default() {
            self.route(waiter, request, local, cx, turn);
        }
    }
}

fn waiter_of(from: NodeId, forward: &Forward, now: Instant) -> Waiter {
    let expires = now + Duration::from_millis(forward.expires_in_ms.into());
    // Only a call can wait here for long. Its node reports if the client gives up.
    let recipient =
        forward.request.call().map(|_| Recipient::Client(Presence::of_remote(now).into()));
    Waiter {
        began: now,
        ticket: forward.ticket,
        terms: forward.privileges.into(),
        recipient,
        may_write: forward.request.may_change_something(),
        late_arrivals: forward.stamp.map_or(0, |stamp| stamp.refusals),
        ..Waiter::new(ReplyTo::Peer { node: from, id: forward.id }, expires)
    }
}

/// The group whose leader handles a request.
fn group_of(request: &Request, cx: &Context) -> GroupId {
    match request {
        Request::WriteShard(group, _)
        | Request::ReadShard(group, _)
        | Request::GetBatch(group, _)
        | Request::PutBatch(group, _) => *group,
        Request::Call(call) if let Some(key) = &call.key => cx.group_of(key),
        _ => request.key().map_or(GroupId::CONTROL, |key| cx.group_of(key)),
    }
}

fn serve(group: GroupId, waiter: Waiter, request: Request, turn: &mut Turn) {
    let request = LocalRequest { group, waiter, request, confirmed_by: None };
    turn.follow_ups.push(FollowUp::Serve(request));
}
