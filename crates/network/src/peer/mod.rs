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
//! The thread of the node's loop makes the handshakes and tracks the links. The open connections of
//! a peer then run on one connection thread, which encodes, encrypts, checks and decodes. All
//! threads report to one queue, and a connection is silenced before its end is reported. So no
//! message arrives after the `LinkDown` of its connection.
//!
//! | Module | Content |
//! |---|---|
//! | `peers`, `remote` | addresses and the state of each link; data shared by its connections |
//! | `outgoing`, `connection`, `sender` | dial; encrypt; queue and write |
//! | `incoming`, `receiver` | accept; read and decode |
//! | [`handshake`], [`frame`] | the first bytes of a connection; all later ones |
//! | `send_budget`, `receive_budget` | the memory of all connections |
//! | `unsent` | substitutes for messages that a queue refuses |
//! | `thread`, `socket` | where connections run; their socket options |
//! | `claim` | an empty node at a member's address |
//! | `reach`, `duplicate` | the address of a joining node; two processes with one node id |
//!
//! Links use TLS, and each node proves the key that the cluster lists for it. Two nodes omit TLS if
//! both accept plain connections.

mod claim;
mod connection;
mod duplicate;
pub mod frame;
pub mod handshake;
mod incoming;
mod options;
mod outgoing;
mod peers;
mod reach;
mod receive_budget;
mod receiver;
mod remote;
mod send_budget;
mod sender;
mod socket;
#[cfg(test)]
mod tests;
mod thread;
mod unsent;

pub use claim::{Claim, wait_for_claim};
pub use incoming::listen;
pub use options::LinkOptions;
pub use reach::{answer_while_joining, runs_at, runs_earlier_release};
pub use remote::LinkStats;
pub use socket::{bind, reserve};

use crate::tls::{Acceptor, TlsError};
use flotilla_node::turn::event::Event;
use flotilla_protocol::message::{Channel, PeerMessage};
use flotilla_types::{IdMap, IdSet, NodeId, Rng};
use outgoing::Outgoing;
use receive_budget::ReceiveBudget;
use remote::Remote;
use send_budget::SendBudget;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thread::LinkThread;
use tokio::sync::SetOnce;

/// The manual shows this name for `--log-level`.
const LOG_TARGET: &str = "flotilla_server::peer";

/// The state of the links with one peer.
#[derive(Clone, Copy, Debug)]
pub struct LinkView {
    pub node: NodeId,
    pub is_up: bool,
    /// The memory of its queued messages.
    pub pending_bytes: usize,
    pub stats: LinkStats,
}

/// Passes events to the node in the order of the calls, from any thread.
pub type EventSink = Arc<dyn Fn(Event) + Send + Sync>;

/// All links of a node. Clones share them.
#[derive(Clone)]
pub struct Links(Rc<Shared>);

struct Shared {
    options: LinkOptions,
    acceptor: Acceptor,
    /// The lowest and the highest link format that it offers.
    formats: Cell<(u32, u32)>,
    events: EventSink,
    /// At least one.
    threads: Vec<Rc<LinkThread>>,
    /// Peers get the threads in turn.
    last_thread: Cell<usize>,
    send_budget: Arc<SendBudget>,
    receive_budget: Arc<ReceiveBudget>,
    peers: RefCell<IdMap<NodeId, Peer>>,
    incoming: RefCell<BTreeMap<incoming::Key, incoming::Current>>,
    /// Nodes that were removed from the cluster. They learn it from the handshake.
    removed: RefCell<IdSet<NodeId>>,
    /// Peers with messages queued since the last flush.
    dirty: RefCell<IdSet<NodeId>>,
    rng: RefCell<Rng>,
    incarnation: u64,
    connection_number: Cell<u64>,
    warnings: RefCell<BTreeMap<String, Instant>>,
    /// Peers, and other connected nodes.
    remotes: RefCell<IdMap<NodeId, Arc<Remote>>>,
    /// Refused handshakes.
    refused: Cell<u64>,
    /// Messages to nodes that are not peers.
    misdirected: Cell<u64>,
    /// Set when this process must exit in favor of another one with its id.
    duplicate: SetOnce<String>,
    claim: SetOnce<Claim>,
}

struct Peer {
    main: Outgoing,
    bulk: Outgoing,
    remote: Arc<Remote>,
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
    pub fn new(options: LinkOptions, events: EventSink, mut rng: Rng) -> Result<Links, TlsError> {
        let incarnation = rng.next_u64();
        let bytes_max = usize::try_from(options.buffer_bytes_max.0).unwrap_or(usize::MAX);
        let receive_bytes_max = bytes_max / 4;
        Ok(Links(Rc::new(Shared {
            threads: LinkThread::start_all(&options.threads),
            last_thread: Cell::new(0),
            send_budget: Arc::new(SendBudget::new(bytes_max - receive_bytes_max)),
            receive_budget: Arc::new(ReceiveBudget::new(receive_bytes_max)),
            acceptor: options.key.acceptor()?,
            formats: Cell::new(handshake::OWN_LINK_FORMATS),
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
            remotes: RefCell::default(),
            refused: Cell::new(0),
            misdirected: Cell::new(0),
            duplicate: SetOnce::new(),
            claim: SetOnce::new(),
        })))
    }

    /// Queues a message. If this fails, the node learns it for requests, snapshot chunks and
    /// appends. Other messages are dropped, which Raft tolerates.
    pub fn send(&self, to: NodeId, message: PeerMessage) {
        let peers = self.0.peers.borrow();
        let Some(peer) = peers.get(&to) else {
            self.0.misdirected.set(self.0.misdirected.get() + 1);
            if let Some(event) = unsent::event(to, &message) {
                self.report(event);
            }
            return;
        };
        match message.channel() {
            Channel::Main => peer.main.push(message),
            Channel::Bulk => peer.bulk.push(message),
        }
        self.0.dirty.borrow_mut().insert(to);
    }

    /// Call this at the end of each turn. It writes the queued messages with one system call per
    /// peer, or wakes each of their threads once. Receivers that waited for the turn continue.
    pub fn flush(&self) {
        let peers = self.0.peers.borrow();
        let mut dirty = self.0.dirty.borrow_mut();
        for node in dirty.iter() {
            if let Some(peer) = peers.get(node) {
                peer.main.flush();
                peer.bulk.flush();
            }
        }
        dirty.clear();
        for thread in &self.0.threads {
            thread.flush();
        }
        self.0.receive_budget.end_turn();
    }

    /// Ends all connections. The caller has stopped [`listen`].
    pub fn close(&self) {
        self.0.peers.borrow_mut().clear();
        self.0.incoming.borrow_mut().clear();
    }

    pub fn views(&self) -> Vec<LinkView> {
        let peers = self.0.peers.borrow();
        let view = |(node, peer): (&NodeId, &Peer)| LinkView {
            node: *node,
            is_up: peer.reported == Reported::Up,
            pending_bytes: peer.main.pending_bytes() + peer.bulk.pending_bytes(),
            stats: peer.remote.stats(),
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

    /// The memory of read buffers and of partly received messages.
    pub fn receive_bytes(&self) -> usize {
        self.0.receive_budget.buffer_bytes()
    }

    fn remote(&self, node: NodeId) -> Arc<Remote> {
        let mut remotes = self.0.remotes.borrow_mut();
        let remote = remotes.entry(node).or_insert_with(|| {
            let thread = (self.0.last_thread.get() + 1) % self.0.threads.len();
            self.0.last_thread.set(thread);
            Arc::new(Remote::new(node, thread, Arc::clone(&self.0.events)))
        });
        Arc::clone(remote)
    }

    /// Drops the nodes that are neither peers nor connected. Otherwise, connections with many
    /// different ids could use up the memory.
    fn drop_unused_remotes(&self) {
        let peers = self.0.peers.borrow();
        let incoming = self.0.incoming.borrow();
        let is_connected = |node| incoming.range(incoming::keys_of(node)).next().is_some();
        self.0
            .remotes
            .borrow_mut()
            .retain(|node, _| peers.contains_key(node) || is_connected(*node));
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
            tracing::warn!(target: LOG_TARGET, "{line}");
            warnings.insert(line, now);
        }
    }
}
