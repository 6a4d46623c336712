//! Shows the node that a client has left, so that its pops and scripts take nothing.
//!
//! A socket does not show whether a client has left or has only closed its side, as `nc` does
//! before it reads the replies. So a closed connection stops only the commands that have waited.

use crate::{Node, Transport};
use flotilla_commands::CallRequest;
use flotilla_protocol::call::{Departure, Recipient};
use flotilla_types::{Instant, planted_bug};
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use std::task::{Context, Poll};
use std::time::Duration;

/// A call has waited if it has not ended after this time.
pub const TRUSTED_TIME: Duration = Duration::from_millis(100);
/// After a command that took this long, the pops behind it have waited too.
const STALL_TIME: Duration = Duration::from_millis(500);

pub(crate) struct Presence {
    node: Rc<dyn Node>,
    departure: Arc<OnceLock<Departure>>,
    /// The client had closed its side by the end of a wait.
    has_left: Cell<bool>,
    /// Since when the running commands have a recipient.
    awaited_since: Cell<Option<Instant>>,
    is_cut_short: Cell<bool>,
}

impl Presence {
    pub(crate) fn new(node: Rc<dyn Node>) -> Presence {
        Presence {
            node,
            departure: Arc::default(),
            has_left: Cell::default(),
            awaited_since: Cell::default(),
            is_cut_short: Cell::default(),
        }
    }

    pub(crate) fn has_left(&self) -> bool {
        self.has_left.get() || self.departure.get() == Some(&Departure::GaveUp)
    }

    /// A command has not run because its client has left, so no later one may run.
    pub(crate) fn cut_short(&self) {
        self.is_cut_short.set(true);
    }

    pub(crate) fn is_cut_short(&self) -> bool {
        self.is_cut_short.get()
    }

    /// `None` if the reply cannot contain removed items.
    pub(crate) fn recipient_of(&self, call: &CallRequest) -> Option<Recipient> {
        planted_bug!(
            self.node,
            DisconnectIgnored,
            if call.waited_ms.is_some() {
                return None;
            }
        );
        let is_pop = call.takes_items();
        if !is_pop && !call.has_script() {
            return None;
        }
        let now = self.node.now();
        self.awaited_since.set(Some(now));
        let has_waited = call.waited_ms.is_some() || (is_pop && self.has_left());
        Some(Recipient {
            departure: Arc::clone(&self.departure),
            trusted_until: if has_waited { Instant::ZERO } else { now + TRUSTED_TIME },
            awaits_script: call.has_script(),
        })
    }

    /// Runs commands, and watches the socket if their calls have a recipient.
    pub(crate) fn poll_during<T>(
        &self,
        mut commands: Pin<&mut impl Future<Output = T>>,
        transport: &mut dyn Transport,
    ) -> impl Future<Output = T> {
        poll_fn(move |cx| {
            let result = commands.as_mut().poll(cx);
            self.note_poll(result.is_ready(), transport, cx);
            result
        })
    }

    /// Call this after commands that have run for so long.
    pub(crate) async fn note_run(&self, time: Duration, transport: &mut dyn Transport) {
        if time >= STALL_TIME && self.has_closed(transport).await {
            self.has_left.set(true);
        }
    }

    /// As far as the socket shows now.
    pub(crate) async fn has_closed(&self, transport: &mut dyn Transport) -> bool {
        poll_fn(|cx| Poll::Ready(self.check(transport, cx))).await
    }

    fn note_poll(&self, has_ended: bool, transport: &mut dyn Transport, cx: &mut Context<'_>) {
        if has_ended {
            self.awaited_since.set(None);
        } else if self.awaited_since.get().is_some() {
            self.check(transport, cx);
        }
    }

    fn check(&self, transport: &mut dyn Transport, cx: &mut Context<'_>) -> bool {
        if transport.poll_closed(cx).is_ready() {
            let waited = self.awaited_since.get().map(|since| self.node.now() - since);
            let departure =
                if waited >= Some(TRUSTED_TIME) { Departure::GaveUp } else { Departure::Closed };
            self.departure.get_or_init(|| departure);
        }
        self.departure.get().is_some()
    }
}
