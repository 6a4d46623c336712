//! The invalidations that wait for one connection. Too many of them become one for all keys, so a
//! slow client costs little memory, and keeps its connection.

use super::Closed;
use bytes::Bytes;
use flotilla_types::{Permit, Pool};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, Weak};
use std::task::{Context, Poll, Waker};

const BYTES_MAX: usize = 4 << 20;
/// The limit while half of the pool is used. The other half is left for subscribers.
const CROWDED_BYTES_MAX: usize = 1 << 10;
/// The memory of an invalidation, besides its key.
const ENTRY_BYTES: usize = 160;
/// The capacity that an empty queue keeps.
const KEPT_ENTRIES: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Invalidation {
    /// Without its database, as in Redis.
    Key(Bytes),
    All,
}

pub(crate) struct Inbox {
    state: Mutex<State>,
    pool: Pool,
}

#[derive(Default)]
struct State {
    queue: VecDeque<(Invalidation, Permit)>,
    bytes: usize,
    closed: Option<Closed>,
    /// It gets each invalidation at once, even if this connection is stalled.
    redirect: Weak<Inbox>,
    /// The connection has begun a read since it was last idle. A redirected invalidation may
    /// overtake that reply, so it also waits here, and is repeated.
    is_reading: bool,
    waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn new(pool: Pool) -> Inbox {
        Inbox { state: Mutex::default(), pool }
    }

    /// The target has no redirection of its own, so the two locks have a fixed order.
    pub(crate) fn redirect_to(&self, target: Weak<Inbox>) {
        self.lock().redirect = target;
    }

    pub(crate) fn note_read(&self) {
        self.lock().is_reading = true;
    }

    pub(crate) fn push(&self, invalidation: Invalidation) {
        let mut state = self.lock();
        if let Some(target) = state.redirect.upgrade() {
            target.push(invalidation.clone());
            if !state.is_reading {
                return;
            }
        }
        if matches!(state.queue.back(), Some((Invalidation::All, _))) {
            return;
        }
        let bytes_max = if self.pool.is_crowded() { CROWDED_BYTES_MAX } else { BYTES_MAX };
        match &invalidation {
            Invalidation::Key(key) if state.bytes + key.len() < bytes_max => {
                let permit = self.pool.charge(ENTRY_BYTES + key.len());
                state.bytes += permit.bytes();
                state.queue.push_back((invalidation, permit));
            }
            _ => {
                state.bytes = 0;
                state.queue = [(Invalidation::All, self.pool.charge(0))].into();
            }
        }
        state.wake();
    }

    /// The client may have missed an invalidation.
    pub(crate) fn close(&self, reason: Closed) {
        let mut state = self.lock();
        // The client may watch only the other connection.
        if let Some(target) = state.redirect.upgrade() {
            target.close(reason);
        }
        state.closed = Some(reason);
        state.wake();
    }

    /// After an error, the connection must end.
    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<Result<Invalidation, Closed>> {
        let mut state = self.lock();
        if let Some(reason) = state.closed {
            return Poll::Ready(Err(reason));
        }
        if let Some((invalidation, permit)) = state.queue.pop_front() {
            state.bytes -= permit.bytes();
            return Poll::Ready(Ok(invalidation));
        }
        state.is_reading = false;
        state.queue.shrink_to(KEPT_ENTRIES);
        if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            state.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with this lock")
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
