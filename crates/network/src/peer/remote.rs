//! The data that all connections with one node share, on any thread.

use super::{EventSink, unsent};
use flotilla_node::turn::event::Event;
use flotilla_protocol::message::PeerMessage;
use flotilla_types::NodeId;
use std::sync::{Mutex, PoisonError};

/// Counters for the metrics of one peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkStats {
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub frames_sent: u64,
    pub frames_received: u64,
    pub messages_sent: u64,
    pub messages_received: u64,
    /// Because the link was down or its queue full.
    pub messages_dropped: u64,
    /// Write system calls.
    pub writes: u64,
    /// Read system calls.
    pub reads: u64,
    /// Successful connections to the peer.
    pub connects: u64,
}

/// The node at the other end of a connection.
pub(super) struct Remote {
    pub(super) node: NodeId,
    /// The index of the thread that serves its connections.
    pub(super) thread: usize,
    stats: Mutex<LinkStats>,
    events: EventSink,
}

impl Remote {
    pub(super) fn new(node: NodeId, thread: usize, events: EventSink) -> Remote {
        Remote { node, thread, stats: Mutex::default(), events }
    }

    pub(super) fn stats(&self) -> LinkStats {
        *self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut LinkStats)) {
        change(&mut self.stats.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Passes its messages to the local node.
    pub(super) fn deliver(&self, messages: Vec<PeerMessage>) {
        (self.events)(Event::Messages { from: self.node, messages });
    }

    pub(super) fn answer_instead(&self, answer: PeerMessage) {
        (self.events)(Event::Unsent { to: self.node, answer: Box::new(answer) });
    }

    /// Reports a message that was never queued. Taking it ensures that it is not sent later.
    pub(super) fn refuse(&self, message: PeerMessage) {
        self.count(|stats| stats.messages_dropped += 1);
        if let Some(event) = unsent::event(self.node, &message) {
            (self.events)(event);
        }
    }
}
