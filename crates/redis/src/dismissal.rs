//! The one way in which a node sends a client away (decision 103).
//!
//! A dismissed connection begins no further command, and no further try of a blocked one. Commands
//! in flight run to their end, because they may have taken an item. The connection then sends their
//! replies, and closes. The server limits the time for that.

use futures_util::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

/// Belongs to one connection. Clones share the state, also between threads.
#[derive(Clone, Default)]
pub struct Dismissal(Arc<State>);

#[derive(Default)]
struct State {
    has_begun: AtomicBool,
    is_urgent: AtomicBool,
    task: AtomicWaker,
}

impl Dismissal {
    /// Sends the client away. Each call wakes the task of the connection.
    pub fn begin(&self) {
        self.0.has_begun.store(true, Ordering::Release);
        self.0.task.wake();
    }

    /// The same, but the connection does not wait for its commands in flight.
    pub fn begin_urgently(&self) {
        self.0.is_urgent.store(true, Ordering::Release);
        self.begin();
    }

    pub fn is_urgent(&self) -> bool {
        self.0.is_urgent.load(Ordering::Acquire)
    }

    pub fn has_begun(&self) -> bool {
        self.0.has_begun.load(Ordering::Acquire)
    }

    /// Sets the task that the next [`Dismissal::begin`] wakes.
    pub fn register(&self, task: &Waker) {
        self.0.task.register(task);
    }
}
