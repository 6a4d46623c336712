//! The queues of the loop, or of a relay: [`Inbox`] for events from its own thread, [`Mailbox`] for
//! other threads.
//!
//! Only the first entry wakes the task, so a burst of results costs one system call.

use flotilla_network::peer::EventSink;
use flotilla_node::turn::effect::ReplyTo;
use flotilla_node::turn::event::Event;
use flotilla_protocol::request::Reply;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Poll, Waker};

/// A message from another thread.
#[derive(Debug)]
pub(crate) enum Report {
    Event(Event),
    /// The result of a read on a reader thread.
    Read {
        to: ReplyTo,
        reply: Reply,
    },
    /// The process must end, with this reason.
    Fatal(String),
}

/// Reports from other threads.
#[derive(Debug)]
pub(crate) struct Mailbox<T = Report> {
    reports: Mutex<Vec<T>>,
    wake: Arc<Wake>,
}

/// Events from the loop's own thread.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    events: RefCell<VecDeque<Event>>,
    wake: Arc<Wake>,
}

/// Wakes the loop once, however often it is asked to before the loop runs.
#[derive(Debug, Default)]
struct Wake {
    is_due: AtomicBool,
    task: OnceLock<Waker>,
}

impl Wake {
    fn wake(&self) {
        if !self.is_due.swap(true, Ordering::AcqRel)
            && let Some(task) = self.task.get()
        {
            task.wake_by_ref();
        }
    }
}

impl Default for Mailbox {
    fn default() -> Mailbox {
        Mailbox::new(&Inbox::default())
    }
}

impl Mailbox {
    pub(crate) fn event_sink(self: &Arc<Self>) -> EventSink {
        let mailbox = Arc::clone(self);
        Arc::new(move |event| mailbox.post(Report::Event(event)))
    }
}

impl<T> Mailbox<T> {
    pub(crate) fn new(inbox: &Inbox) -> Mailbox<T> {
        Mailbox { reports: Mutex::default(), wake: Arc::clone(&inbox.wake) }
    }

    pub(crate) fn post(&self, report: T) {
        self.post_all([report]);
    }

    pub(crate) fn post_all(&self, reports: impl IntoIterator<Item = T>) {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).extend(reports);
        self.wake.wake();
    }

    /// Swaps the waiting reports with the empty `spare`, so that its memory is reused.
    pub(crate) fn take(&self, spare: &mut Vec<T>) {
        debug_assert!(spare.is_empty(), "reports would be lost");
        std::mem::swap(&mut *self.reports.lock().unwrap_or_else(PoisonError::into_inner), spare);
    }
}

impl Inbox {
    pub(crate) fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        self.wake();
    }

    pub(crate) fn wake(&self) {
        self.wake.wake();
    }

    /// Swaps the waiting events with the empty `spare`, so that its memory is reused.
    pub(crate) fn take(&self, spare: &mut VecDeque<Event>) {
        debug_assert!(spare.is_empty(), "events would be lost");
        std::mem::swap(&mut *self.events.borrow_mut(), spare);
    }

    /// Waits for an event or a report. May return early. Only one task may ever call this.
    pub(crate) fn woken(&self) -> impl Future<Output = ()> {
        let mut has_yielded = false;
        poll_fn(move |cx| {
            self.wake.task.get_or_init(|| cx.waker().clone());
            if std::mem::replace(&mut has_yielded, true) {
                return if self.wake.is_due.swap(false, Ordering::AcqRel) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                };
            }
            // Other ready tasks come first, even if there is work. A plain load could miss a thread
            // that found no task yet.
            if self.wake.is_due.fetch_or(false, Ordering::AcqRel) {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
    }
}
