//! Links: the connections between this node and the others.
//!
//! A connection carries messages in one direction only, from the node that dialed. So two nodes may
//! dial each other at the same time, and each side limits only its own queue. Each peer has a main
//! connection, which is always open, and a bulk connection for snapshots, which opens with the
//! first one.
//!
//! A link is up while both main connections are up: ours and the peer's. If a connection ends or is
//! replaced, the link goes down first. So the node knows that messages may be lost.
//!
//! - [`frame`]: encoding of messages; [`handshake`]: the first bytes of a connection
//! - [`outgoing`]: dialing and sending, with [`connection`]; [`incoming`]: listening and receiving
//! - [`reach`]: checks the address of a joining node; [`socket`]: socket options
//! - [`duplicate`]: two processes with one node id
//!
//! Links use TLS, and each node proves the key that the cluster lists for it. Two nodes omit TLS if
//! both accept plain connections.

mod connection;
mod duplicate;
pub mod frame;
pub mod handshake;
mod incoming;
mod options;
mod outgoing;
mod peers;
mod reach;
mod socket;
#[cfg(test)]
mod tests;

pub use incoming::listen;
pub use options::LinkOptions;
pub use reach::{answer_while_joining, runs_at};
pub use socket::bind;

use crate::tls::{Acceptor, TlsError};
use flotilla_node::protocol::message::{Channel, PeerMessage};
use flotilla_node::protocol::request::{Failure, FailureReason, Reply};
use flotilla_node::protocol::scan::ScanPart;
use flotilla_node::protocol::transaction::ShardReply;
use flotilla_node::turn::event::Event;
use flotilla_types::{NodeId, Rng};
use outgoing::{Outgoing, QueueLimits};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::SetOnce;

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

/// The state of the links with one peer.
#[derive(Clone, Copy, Debug)]
pub struct LinkView {
    pub node: NodeId,
    pub is_up: bool,
    pub pending_bytes: usize,
    pub stats: LinkStats,
}

/// Shared by all connections of one peer.
type PeerCount = Rc<Cell<LinkStats>>;

fn count(stats: &Cell<LinkStats>, change: impl FnOnce(&mut LinkStats)) {
    let mut now = stats.get();
    change(&mut now);
    stats.set(now);
}

/// Passes events to the node in the order of the calls, from any thread.
pub(crate) type EventSink = Arc<dyn Fn(Event) + Send + Sync>;

/// All links of a node. Clones share them.
#[derive(Clone)]
pub struct Links(Rc<Shared>);

struct Shared {
    options: LinkOptions,
    acceptor: Acceptor,
    events: EventSink,
    peers: RefCell<BTreeMap<NodeId, Peer>>,
    incoming: RefCell<BTreeMap<(NodeId, u8), incoming::Current>>,
    /// Nodes that were removed from the cluster. They learn it from the handshake.
    removed: RefCell<BTreeSet<NodeId>>,
    /// Peers with messages queued since the last flush.
    dirty: RefCell<BTreeSet<NodeId>>,
    rng: RefCell<Rng>,
    incarnation: u64,
    connection_number: Cell<u64>,
    warnings: RefCell<BTreeMap<String, Instant>>,
    /// Of peers and of other connected nodes.
    counts: RefCell<BTreeMap<NodeId, PeerCount>>,
    /// Refused handshakes.
    refused: Cell<u64>,
    /// Messages to nodes that are not peers.
    misdirected: Cell<u64>,
    /// Set when this process must exit in favor of another one with its id.
    duplicate: SetOnce<String>,
}

struct Peer {
    main: Outgoing,
    bulk: Outgoing,
    count: PeerCount,
    reported: Reported,
    /// Since when it refuses this process because it is linked with another one of the same id.
    prefers_other_since: Option<tokio::time::Instant>,
}

/// The state of a link that was last reported to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reported {
    Nothing,
    Up,
    Down { refused: bool },
}

/// The same warning is not logged again before this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
const WARNINGS_MAX: usize = 256;

impl Links {
    /// Received messages go to `events`.
    ///
    /// # Errors
    /// If the node's key cannot be used.
    pub(crate) fn new(
        options: LinkOptions,
        events: EventSink,
        mut rng: Rng,
    ) -> Result<Links, TlsError> {
        let incarnation = rng.next_u64();
        Ok(Links(Rc::new(Shared {
            acceptor: options.key.acceptor()?,
            options,
            events,
            peers: RefCell::default(),
            incoming: RefCell::default(),
            removed: RefCell::default(),
            dirty: RefCell::default(),
            rng: RefCell::new(rng),
            incarnation,
            connection_number: Cell::new(0),
            warnings: RefCell::default(),
            counts: RefCell::default(),
            refused: Cell::new(0),
            misdirected: Cell::new(0),
            duplicate: SetOnce::new(),
        })))
    }

    /// Queues a message. If this fails, the node learns it for requests, snapshot chunks and
    /// appends. Other messages are dropped, which Raft tolerates.
    pub fn send(&self, to: NodeId, message: PeerMessage) {
        let message = &message;
        let limit = self.0.options.buffer_bytes_max.0;
        let peers = self.0.peers.borrow();
        let Some(peer) = peers.get(&to) else {
            drop(peers);
            self.0.misdirected.set(self.0.misdirected.get() + 1);
            return self.refuse(to, message);
        };
        let push = |message: &PeerMessage| match message.channel() {
            Channel::Main => peer.main.push(message, QueueLimits::of(message, limit)),
            Channel::Bulk => peer.bulk.push(message, QueueLimits::of(message, limit)),
        };
        let queued = push(message) || without_data(message).is_some_and(|short| push(&short));
        count(&peer.count, |stats| {
            *if queued { &mut stats.messages_sent } else { &mut stats.messages_dropped } += 1
        });
        if queued {
            self.0.dirty.borrow_mut().insert(to);
            return;
        }
        // If earlier messages of the group are still queued, the follower gets these first and then
        // finds the gap itself.
        let must_report =
            !matches!(message, PeerMessage::Raft { .. }) || !peer.main.must_wait(message);
        drop(peers);
        if must_report {
            self.refuse(to, message);
        }
    }

    /// Writes the queued messages, with one system call per peer unless the socket is full.
    pub fn flush(&self) {
        let peers = self.0.peers.borrow();
        while let Some(node) = { self.0.dirty.borrow_mut().pop_first() } {
            if let Some(peer) = peers.get(&node) {
                peer.main.flush();
                peer.bulk.flush();
            }
        }
    }

    /// Ends all connections. The caller has stopped [`listen`].
    pub fn close(&self) {
        self.0.peers.borrow_mut().clear();
        for current in self.0.incoming.borrow().values() {
            current.end();
        }
    }

    pub fn views(&self) -> Vec<LinkView> {
        let peers = self.0.peers.borrow();
        let view = |(node, peer): (&NodeId, &Peer)| LinkView {
            node: *node,
            is_up: peer.reported == Reported::Up,
            pending_bytes: peer.main.pending_bytes() + peer.bulk.pending_bytes(),
            stats: peer.count.get(),
        };
        peers.iter().map(view).collect()
    }

    /// The number of refused handshakes.
    pub fn refused(&self) -> u64 {
        self.0.refused.get()
    }

    /// The number of messages that were not sent because their receiver is not a peer.
    pub fn misdirected(&self) -> u64 {
        self.0.misdirected.get()
    }

    pub fn pending_bytes(&self, peer: NodeId) -> usize {
        self.0
            .peers
            .borrow()
            .get(&peer)
            .map_or(0, |peer| peer.main.pending_bytes() + peer.bulk.pending_bytes())
    }

    fn count_of(&self, node: NodeId) -> PeerCount {
        Rc::clone(self.0.counts.borrow_mut().entry(node).or_default())
    }

    /// Removes the counters of nodes that are neither peers nor connected. Otherwise, connections
    /// with many different ids could use up the memory.
    fn drop_unused_counts(&self) {
        let (peers, incoming) = (self.0.peers.borrow(), self.0.incoming.borrow());
        let is_connected =
            |node: &NodeId| incoming.range((*node, 0)..=(*node, u8::MAX)).next().is_some();
        self.0.counts.borrow_mut().retain(|node, _| peers.contains_key(node) || is_connected(node));
    }

    /// Reports an unsent message to the node, as an answer of the peer if possible.
    fn refuse(&self, to: NodeId, message: &PeerMessage) {
        let answer = match message {
            PeerMessage::Forward(forward) => {
                let detail = format!(
                    "the link to node {to}, which leads the shard, is down or full: try again"
                );
                PeerMessage::Reply {
                    id: forward.id,
                    reply: Reply::Failed(Failure::not_applied(FailureReason::Overloaded, detail)),
                    leader: None,
                }
            }
            // The node asks again, or asks another node.
            PeerMessage::Scan(scan) => {
                let refused = scan.groups.iter().map(|(group, _)| (*group, None)).collect();
                PeerMessage::ScanPart {
                    number: scan.number,
                    answer: Ok(ScanPart { refused, ..ScanPart::default() }),
                }
            }
            PeerMessage::SnapshotChunk { group, transfer, number, .. } => {
                PeerMessage::SnapshotTaken {
                    group: *group,
                    transfer: *transfer,
                    number: *number,
                    accepted: false,
                }
            }
            PeerMessage::Raft { group, message } if message.entry_count() > 0 => {
                return self.report(Event::AppendUnsent { group: *group, to: message.to() });
            }
            _ => return,
        };
        self.report(Event::Messages { from: to, messages: vec![answer] });
    }

    fn report(&self, event: Event) {
        (self.0.events)(event);
    }

    fn next_number(&self) -> u64 {
        let number = self.0.connection_number.get() + 1;
        self.0.connection_number.set(number);
        number
    }

    /// Logs a warning, unless the same one was logged recently.
    fn warn_once(&self, line: String) {
        let mut warnings = self.0.warnings.borrow_mut();
        let now = Instant::now();
        if warnings.get(&line).is_some_and(|at| now - *at < WARNING_INTERVAL) {
            return;
        }
        if warnings.len() >= WARNINGS_MAX {
            warnings.retain(|_, at| now - *at < WARNING_INTERVAL);
        }
        if warnings.len() < WARNINGS_MAX {
            tracing::warn!("{line}");
            warnings.insert(line, now);
        }
    }
}

impl QueueLimits {
    /// Large messages, which are sent in parts, get three quarters of the queue, so that small ones
    /// always find space. Requests and replies leave some space in each part to Raft: otherwise, a
    /// link full of them would delay heartbeats.
    fn of(message: &PeerMessage, limit: u64) -> QueueLimits {
        let (whole, parts) = (limit / 4, limit - limit / 4);
        // Failures and results of writes are short, and clients wait for them.
        let is_of_client = match message {
            PeerMessage::Reply { reply, .. } => is_long(reply),
            message => matches!(
                message,
                PeerMessage::Forward(_)
                    | PeerMessage::Scan(_)
                    | PeerMessage::ScanPart { answer: Ok(_), .. }
            ),
        };
        let (whole_bytes_max, parts_bytes_max) =
            if is_of_client { (whole / 4 * 3, parts / 3 * 2) } else { (whole, parts) };
        // Watches repeat their requests, and one change can cause thousands of replies.
        let share = 1 + u64::from(
            is_of_client
                && matches!(
                    message,
                    PeerMessage::Reply { reply: Reply::Shard(ShardReply::Watched(_)), .. }
                ),
        );
        QueueLimits {
            whole_bytes_max: whole_bytes_max / share,
            parts_bytes_max: parts_bytes_max / share,
        }
    }
}

/// Whether a failure would be shorter.
fn is_long(reply: &Reply) -> bool {
    reply.value_bytes() > 128
}

/// A short form of a reply that does not fit into the queue: the client gets an error at once
/// instead of a timeout.
fn without_data(message: &PeerMessage) -> Option<PeerMessage> {
    match message {
        PeerMessage::Reply { id, reply, leader } => {
            let reply = match reply {
                _ if !is_long(reply) => reply.clone(),
                Reply::Value { .. }
                | Reply::Stale { .. }
                | Reply::Shard(
                    ShardReply::Read { .. } | ShardReply::Listed(_) | ShardReply::Watched(_),
                ) => Reply::Failed(link_is_full()),
                _ => Reply::Failed(Failure::unknown(
                    FailureReason::Timeout,
                    "a link between two nodes had no space for the results",
                )),
            };
            Some(PeerMessage::Reply { id: *id, reply, leader: *leader })
        }
        PeerMessage::ScanPart { number, answer: Ok(_) } => {
            Some(PeerMessage::ScanPart { number: *number, answer: Err(link_is_full()) })
        }
        _ => None,
    }
}

fn link_is_full() -> Failure {
    let detail = "a link between two nodes has too many unread bytes of replies: try again shortly";
    Failure::not_applied(FailureReason::Overloaded, detail)
}
