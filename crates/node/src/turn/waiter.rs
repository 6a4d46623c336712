//! Who waits for a request, and the rule by which its client counts as gone (decisions 97, 104).
//!
//! A client that has left may have written again through another node. Its old write must not undo
//! that, its pop must take nothing, and its read must not keep a connection. But some clients close
//! their side on purpose.
//!
//! | The client | Its request ends if |
//! |---|---|
//! | has closed its side at once | never |
//! | seems to have done so in a pause, or kept sending | it has itself met a fault |
//! | has waited briefly, and then closed its side | anything has failed or was held up meanwhile |
//! | has waited for 0.75 s, and then closed its side | always |
//! | is at another node | that node is lost, so that it could not report a departure |

use super::Context;
use super::effect::ReplyTo;
use flotilla_protocol::recipient::{ClientState, Presence, Recipient, TRUSTED_TIME};
use flotilla_protocol::request::Failure;
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::{Instant, WriteTicket, planted_bug};

/// A client or node that waits for an answer.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    pub(crate) to: ReplyTo,
    /// When this node got the request, or began it after holding it back.
    pub(crate) began: Instant,
    pub(crate) expires: Instant,
    /// Set if a session waits for a write, on this node or another.
    pub(crate) ticket: Option<WriteTicket>,
    /// The only copy on this node. They stay with the request wherever it waits.
    pub(crate) terms: PackedTerms,
    /// `None` for the node's own work.
    pub(crate) recipient: Option<Recipient>,
    /// Whether the client's request may change something.
    pub(crate) may_write: bool,
    /// A leader has had the request, and has not answered it.
    pub(crate) was_interrupted: bool,
    /// A replica lacked its slots. If that one is cut off from its leader, it may never get them.
    pub(crate) has_missed_slots: bool,
    /// How often the request has arrived too late at another node.
    pub(crate) late_arrivals: u8,
}

impl Waiter {
    pub(crate) fn new(to: ReplyTo, expires: Instant) -> Waiter {
        Waiter {
            to,
            began: Instant::ZERO,
            expires,
            ticket: None,
            terms: PackedTerms::NONE,
            recipient: None,
            may_write: false,
            was_interrupted: false,
            has_missed_slots: false,
            late_arrivals: 0,
        }
    }

    /// The waiter for an attempt or a part of this request. It has the same client and terms.
    pub(crate) fn for_step(&self, to: ReplyTo, expires: Instant) -> Waiter {
        Waiter { to, expires, ticket: None, ..self.clone() }
    }

    pub(crate) fn is_of_peer(&self) -> bool {
        matches!(self.to, ReplyTo::Peer { .. })
    }

    /// Whether a new write must wait: for a backup, or for news of its client.
    pub(crate) fn must_be_held(&self, cx: &Context) -> bool {
        cx.is_paused() || (self.recipient.is_some() && cx.awaits_sockets_until().is_some())
    }

    /// Until when a write from before the last pause of this process waits for such news. The node
    /// may read a refusal of it before its connection sees the close.
    pub(crate) fn held_after_wake_until(&self, cx: &Context) -> Option<Instant> {
        let is_older = self.began < cx.awake_since && self.may_write && self.recipient.is_some();
        if is_older && !self.is_of_peer() { cx.awaits_sockets_until() } else { None }
    }

    pub(crate) fn client_state(&self) -> ClientState {
        self.recipient.as_ref().map_or(ClientState::Open, Recipient::state)
    }

    /// Whether the request must not be sent, and an attempt in flight must be cancelled.
    pub(crate) fn is_abandoned(&self, cx: &Context) -> bool {
        self.find_departed(cx, |_, _| {})
    }

    /// Returns the refusal of an abandoned request that has had no effect. The later requests of
    /// its client are refused too, so that none runs without its predecessor.
    pub(crate) fn end_if_abandoned(&self, cx: &Context) -> Option<Failure> {
        if !self.find_departed(cx, Presence::advance_to) {
            return None;
        }
        // Only the client's own node knows whether it still waits.
        Some(if self.is_of_peer() { Failure::arrived_late() } else { Failure::client_left() })
    }

    /// The executor begins no commit for this call of another node, and repeats none.
    pub(crate) fn end_if_remote(&self) {
        if let (ReplyTo::Peer { .. }, Some(recipient)) = (self.to, &self.recipient) {
            recipient.for_each(&mut |client, _| client.advance_to(ClientState::Left));
        }
    }

    /// Whether this is the write of another node, which could no longer end it.
    pub(crate) fn has_lost_sender(&self, cx: &Context) -> bool {
        let ReplyTo::Peer { node, .. } = self.to else { return false };
        planted_bug!(cx, WorkOutlivesSender, return false);
        self.ticket.is_some()
            && cx.peers.was_lost_since(node, self.began, self.late_arrivals, cx.now.instant)
    }

    /// The request needs a shard without a leader or a quorum. A planned change of the leader is
    /// no fault, and neither is one that is over at once.
    pub(crate) fn note_shard_failed(&self, cx: &Context) {
        if cx.peers.sees_fault(cx.now.instant) && cx.now.instant >= self.began + TRUSTED_TIME {
            planted_bug!(cx, AbandonedWriteSent, return);
            self.end_if_closed(cx);
        }
    }

    /// The request itself has met a fault.
    pub(crate) fn end_if_closed(&self, cx: &Context) {
        let Some(recipient) = &self.recipient else { return };
        recipient.for_each(&mut |client, _| {
            if client.is_closed() && !client.has_closed_at_once(cx.woke_at()) {
                client.advance_to(ClientState::Left);
            }
        });
    }

    /// Calls `handle` for each client that must get nothing more, with the state that shows this.
    fn find_departed(&self, cx: &Context, handle: impl Fn(&Presence, ClientState)) -> bool {
        let has_lost_sender = self.has_lost_sender(cx);
        let Some(recipient) = &self.recipient else { return has_lost_sender };
        let mut is_found = false;
        recipient.for_each(&mut |client, trusted_until| {
            let departure = if has_lost_sender {
                Some(ClientState::Left)
            } else {
                self.departure_of(client, trusted_until, cx)
            };
            if let Some(state) = departure {
                handle(client, state);
                is_found = true;
            }
        });
        is_found
    }

    /// `trusted_until` is set for a pop.
    fn departure_of(
        &self,
        client: &Presence,
        trusted_until: Option<Instant>,
        cx: &Context,
    ) -> Option<ClientState> {
        let is_pop = trusted_until.is_some();
        planted_bug!(
            cx,
            AbandonedPopSent,
            if is_pop {
                return None;
            }
        );
        planted_bug!(
            cx,
            AbandonedWriteSent,
            if !is_pop {
                return None;
            }
        );
        let state = client.state();
        let was_paused = || self.may_write && cx.woke_at() > Some(client.arrived_at());
        let has_left = match state {
            ClientState::Open => return None,
            ClientState::Closed | ClientState::Stalled => {
                !client.has_closed_at_once(cx.woke_at()) && was_paused()
            }
            ClientState::GaveUp => is_pop || was_paused() || may_be_overtaken(client, cx),
            ClientState::TimedOut | ClientState::Left => true,
        };
        if has_left {
            return Some(ClientState::Left);
        }
        // Only the pop ends. The writes before it still run.
        let end = trusted_until?;
        let has_waited = state == ClientState::Stalled || cx.now.instant >= end || was_paused();
        has_waited.then_some(ClientState::Stalled)
    }
}

/// Whether anything has failed or was held up while the client waited. Its request may have waited
/// for that work: for a fetch, a lock, or the calls before it.
fn may_be_overtaken(client: &Presence, cx: &Context) -> bool {
    let since = client.waits_since();
    // A request that ends at once has not needed the failed nodes.
    cx.held_up_at.get() >= Some(since) || cx.peers.fault_seen_at() >= Some(since + TRUSTED_TIME)
}
