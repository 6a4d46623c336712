//! Who waits for a request, and the rule by which its client counts as gone (decision 97).
//!
//! A client that has left may have written again through another node. Its old write must not undo
//! that, its pop must take nothing, and its read must not keep a connection. But some clients close
//! their side on purpose. So a closed side counts only for a request that has met a fault.

use super::Context;
use super::effect::ReplyTo;
use flotilla_protocol::recipient::{ClientState, Presence, Recipient, TRUSTED_TIME};
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::{Instant, WriteTicket, planted_bug};
use std::time::Duration;

/// For this long after a pause of the process, new requests may have waited in their sockets.
const BACKLOG_TIME: Duration = Duration::from_secs(2);

/// A client or node that waits for an answer.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    pub(crate) to: ReplyTo,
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

    /// Whether a new write must wait: for a backup, or until the connections of a process that has
    /// just woken have looked at their sockets again.
    pub(crate) fn is_paused(&self, cx: &Context) -> bool {
        let has_just_woken = || cx.woke_at().is_some_and(|at| cx.now.instant < at + TRUSTED_TIME);
        cx.is_paused() || (self.recipient.is_some() && has_just_woken())
    }

    pub(crate) fn has_given_up(&self) -> bool {
        self.recipient.as_ref().map(Recipient::state) >= Some(ClientState::GaveUp)
    }

    /// Whether the request must not be sent, and an attempt in flight must be cancelled.
    pub(crate) fn is_abandoned(&self, cx: &Context) -> bool {
        self.find_departed(cx, |_| {})
    }

    /// Like [`Waiter::is_abandoned`], for a caller that then refuses the request. The later
    /// requests of that client are refused too, so that none runs without its predecessor.
    pub(crate) fn dismiss_if_abandoned(&self, cx: &Context) -> bool {
        self.find_departed(cx, |client| client.advance_to(ClientState::Left))
    }

    /// The request has met a fault that the node as a whole may not have noticed.
    pub(crate) fn dismiss_if_closed(&self) {
        let Some(recipient) = &self.recipient else { return };
        recipient.for_each(&mut |client, _| {
            if client.is_closed() {
                client.advance_to(ClientState::Left);
            }
        });
    }

    fn find_departed(&self, cx: &Context, handle: impl Fn(&Presence)) -> bool {
        let Some(recipient) = &self.recipient else { return false };
        let mut is_found = false;
        recipient.for_each(&mut |client, trusted_until| {
            if self.has_left(client, trusted_until, cx) {
                handle(client);
                is_found = true;
            }
        });
        is_found
    }

    /// `trusted_until` is set for a pop.
    fn has_left(&self, client: &Presence, trusted_until: Option<Instant>, cx: &Context) -> bool {
        planted_bug!(
            cx,
            AbandonedPopSent,
            if trusted_until.is_some() {
                return false;
            }
        );
        planted_bug!(
            cx,
            AbandonedWriteSent,
            if trusted_until.is_none() {
                return false;
            }
        );
        let was_held_up = || cx.held_up_at.get() >= Some(client.waits_since());
        match client.state() {
            ClientState::Open => false,
            ClientState::Left => true,
            ClientState::GaveUp if was_held_up() || trusted_until.is_some() => true,
            ClientState::Closed | ClientState::GaveUp => {
                trusted_until.is_some_and(|end| cx.now.instant >= end)
                    || self.has_met_fault(client.waits_since(), cx)
            }
        }
    }

    fn has_met_fault(&self, since: Instant, cx: &Context) -> bool {
        let was_paused = self.may_write && cx.woke_at().is_some_and(|at| since < at + BACKLOG_TIME);
        // A request that ends at once has not needed the failed nodes.
        was_paused || cx.peers.fault_seen_at() >= Some(since + TRUSTED_TIME)
    }
}
