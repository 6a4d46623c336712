//! Shows the node what the socket says about a client, while its commands run (decision 97).

use crate::batches::Waiter;
use crate::{Node, Transport};
use flotilla_commands::CallRequest;
use flotilla_gateway::{note_closed, on_behalf_of};
use flotilla_protocol::recipient::{ClientState, Presence, Recipient, TRUSTED_TIME};
use flotilla_types::{Instant, planted_bug};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// After a command that took this long, the pops behind it have waited too.
const STALL_TIME: Duration = Duration::from_millis(500);

/// Dropping it counts as a departure, whoever has closed the connection.
pub(crate) struct PresenceWatch {
    node: Rc<dyn Node>,
    presence: Arc<Presence>,
    waiter: Rc<Waiter>,
}

impl PresenceWatch {
    pub(crate) fn new(node: Rc<dyn Node>) -> PresenceWatch {
        let presence = Arc::<Presence>::default();
        PresenceWatch { node, waiter: Waiter::new(Arc::clone(&presence)), presence }
    }

    /// This client, for the batches that it shares with others.
    pub(crate) fn waiter(&self) -> &Rc<Waiter> {
        &self.waiter
    }

    pub(crate) fn note_input(&self) {
        self.presence.note_input(self.node.now());
    }

    /// As of the last look at the socket.
    pub(crate) fn is_closed(&self) -> bool {
        self.presence.is_closed()
    }

    /// Whether items that a command takes now would probably reach nobody.
    pub(crate) fn has_lost_reader(&self) -> bool {
        self.presence.state() >= ClientState::Stalled
    }

    /// Whether a refusal of this client's commands concerns only those that take items.
    pub(crate) fn has_lost_only_reader(&self) -> bool {
        self.presence.state() == ClientState::Stalled
    }

    /// A command has not run because its client has left, so no later one may run.
    pub(crate) fn cut_short(&self) {
        self.presence.advance_to(ClientState::Left);
    }

    pub(crate) fn is_cut_short(&self) -> bool {
        self.presence.state() == ClientState::Left
    }

    pub(crate) fn recipient_of(&self, call: &CallRequest) -> Option<Recipient> {
        planted_bug!(
            self.node,
            DisconnectIgnored,
            if call.waited_ms.is_some() {
                return None;
            }
        );
        let presence = Arc::clone(&self.presence);
        if !call.takes_items() {
            return Some(Recipient::Client(presence));
        }
        let has_waited = call.waited_ms.is_some() || self.has_lost_reader();
        let trusted_until = if has_waited { Instant::ZERO } else { self.node.now() + TRUSTED_TIME };
        Some(Recipient::Worker(presence, trusted_until))
    }

    /// Runs commands for this client, and watches its socket. The node gets their requests only
    /// after this task has yielded, so it knows of a close that had arrived with them.
    pub(crate) fn poll_during<T>(
        &self,
        mut commands: Pin<&mut impl Future<Output = T>>,
        transport: &mut dyn Transport,
    ) -> impl Future<Output = T> {
        poll_fn(move |cx| {
            let recipient = Recipient::Client(Arc::clone(&self.presence));
            let result = on_behalf_of(&*self.node, Some(recipient), || commands.as_mut().poll(cx));
            if result.is_ready() || self.is_closed() {
                return result;
            }
            if self.check(transport, cx) {
                cx.waker().wake_by_ref();
            }
            result
        })
    }

    /// Call this after commands that have run for so long.
    pub(crate) async fn note_run(&self, time: Duration, transport: &mut dyn Transport) {
        if time >= STALL_TIME && self.has_closed(transport).await {
            self.presence.advance_to(ClientState::Stalled);
        }
    }

    /// As far as the socket shows now.
    pub(crate) async fn has_closed(&self, transport: &mut dyn Transport) -> bool {
        poll_fn(|cx| Poll::Ready(self.check(transport, cx))).await
    }

    /// Returns whether the client has closed its side. If not, `cx` is woken when it does.
    pub(crate) fn check(&self, transport: &mut dyn Transport, cx: &mut Context<'_>) -> bool {
        if !self.is_closed() && transport.poll_closed(cx).is_ready() {
            note_closed(&*self.node, &self.presence, transport.ending());
        }
        self.is_closed()
    }
}

impl Drop for PresenceWatch {
    fn drop(&mut self) {
        self.cut_short();
    }
}
