//! Shows the node that a client has left, so that its pops and scripts take nothing.
//!
//! A socket does not show whether a client has left or has only closed its side, as `nc` does
//! before it reads the replies. So a closed connection stops only the commands that have waited.

use crate::Transport;
use flotilla_commands::CallRequest;
use flotilla_protocol::call::Recipient;
use flotilla_types::Instant;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

/// A call has waited if it has not ended after this time.
pub const TRUSTED_TIME: Duration = Duration::from_millis(100);
/// After a command that took this long, the pops behind it have waited too.
const STALL_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Presence {
    has_closed: Arc<AtomicBool>,
    /// The client had closed its side by the end of a wait.
    has_left: Cell<bool>,
    /// Whether the running commands have a recipient.
    is_awaited: Cell<bool>,
}

impl Presence {
    /// `None` if the reply cannot contain removed items.
    pub(crate) fn recipient_of(&self, call: &CallRequest, now: Instant) -> Option<Recipient> {
        let is_pop = call.takes_items();
        if !is_pop && !call.has_script() {
            return None;
        }
        self.is_awaited.set(true);
        let has_waited = call.waited_ms.is_some() || (is_pop && self.has_left.get());
        Some(Recipient {
            has_closed: Arc::clone(&self.has_closed),
            trusted_until: if has_waited { Instant::ZERO } else { now + TRUSTED_TIME },
            may_cancel: !call.has_script(),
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
            self.is_awaited.set(false);
        } else if self.is_awaited.get() {
            self.check(transport, cx);
        }
    }

    fn check(&self, transport: &mut dyn Transport, cx: &mut Context<'_>) -> bool {
        if transport.poll_closed(cx).is_ready() {
            self.has_closed.store(true, Relaxed);
        }
        self.has_closed.load(Relaxed)
    }
}
