//! Carries requests from a connection thread to the loop, and their replies back.
//!
//! Both travel in batches. The relay runs after all ready connections of its thread, and the loop
//! wakes each thread at most once per turn. For a get, the loop only confirms that the read may
//! run. The relay then reads the key, unless that would wait for the disk.

use crate::Shared;
use crate::handle::NodeHandle;
use crate::mailbox::{Inbox, Mailbox, Report};
use crate::reply_table::ThreadNumber;
use flotilla_host::async_thread::Task;
use flotilla_host::metrics::Counter;
use flotilla_node::turn::effect::ReadJob;
use flotilla_node::turn::event::{Event, ReplyId, StoreEvent};
use flotilla_protocol::request::Reply;
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

/// From the loop to a connection thread.
pub(super) enum Delivery {
    Reply(ReplyId, Reply),
    Read(ReplyId, ReadJob),
    /// Requests with an earlier deadline will get no reply from the node.
    FailOverdue(Instant),
}

/// Answers a get and reports any damage, or passes the get to a reader thread.
pub(super) type Read = Box<dyn Fn(ReadJob) -> Option<(Reply, Option<StoreEvent>)> + Send>;

/// The gets of one connection thread.
#[derive(Default)]
pub(super) struct ReadCounts {
    pub(super) inline: Counter,
    pub(super) handed_over: Counter,
}

/// The loop's end.
pub(super) struct Outbox {
    /// The deliveries of the current turn.
    batch: Vec<Delivery>,
    mailbox: Arc<Mailbox<Delivery>>,
}

/// The end that moves to the connection thread.
pub struct Relay {
    thread: ThreadNumber,
    shared: Arc<Shared>,
    inbox: Inbox,
    read: Read,
    counts: Arc<ReadCounts>,
    mailbox: Arc<Mailbox<Delivery>>,
}

impl Outbox {
    pub(super) fn push(&mut self, delivery: Delivery) {
        self.batch.push(delivery);
    }

    pub(super) fn flush(&mut self) {
        if !self.batch.is_empty() {
            self.mailbox.post_all(self.batch.drain(..));
        }
    }
}

impl Relay {
    pub(super) fn new(thread: ThreadNumber, shared: Arc<Shared>, read: Read) -> (Relay, Outbox) {
        let inbox = Inbox::default();
        let mailbox = Arc::new(Mailbox::new(&inbox));
        let outbox = Outbox { batch: Vec::new(), mailbox: Arc::clone(&mailbox) };
        (Relay { thread, shared, inbox, read, counts: Arc::default(), mailbox }, outbox)
    }

    pub(super) fn counts(&self) -> Arc<ReadCounts> {
        Arc::clone(&self.counts)
    }

    /// Returns the handle for the calling thread, and the task that serves it and never ends.
    pub fn attach(self) -> (NodeHandle, Task) {
        let inbox = Rc::new(self.inbox);
        let handle = NodeHandle::new(self.shared, Rc::clone(&inbox), self.thread);
        (handle.clone(), Box::pin(run(handle, inbox, self.mailbox, self.read, self.counts)))
    }
}

async fn run(
    handle: NodeHandle,
    inbox: Rc<Inbox>,
    mailbox: Arc<Mailbox<Delivery>>,
    read: Read,
    counts: Arc<ReadCounts>,
) {
    let mut events = VecDeque::new();
    let mut deliveries = Vec::new();
    loop {
        inbox.woken().await;
        inbox.take(&mut events);
        if !events.is_empty() {
            handle.shared().mailbox.post_all(events.drain(..).map(Report::Event));
        }
        mailbox.take(&mut deliveries);
        for delivery in deliveries.drain(..) {
            match delivery {
                Delivery::Reply(reply_id, reply) => handle.reply_table().reply(reply_id, reply),
                Delivery::Read(reply_id, job) => {
                    let Some((reply, damage)) = read(job) else {
                        counts.handed_over.increment();
                        continue;
                    };
                    if let Some(damage) = damage {
                        inbox.push(Event::Store(damage));
                    }
                    counts.inline.increment();
                    handle.reply_table().reply(reply_id, reply);
                }
                Delivery::FailOverdue(moment) => handle.reply_table().fail_overdue(moment),
            }
        }
    }
}
