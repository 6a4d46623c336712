//! Dials peers and sends messages. Each channel of each peer has an [`Outgoing`].
//!
//! The loop queues messages with [`Outgoing::push`]. At the end of its turn, [`Outgoing::flush`]
//! writes them directly to the socket. If the socket is full, the connection's task writes the
//! rest. This task also notices when the connection ends.
//!
//! The queue is limited in bytes, with separate limits for large messages, which are sent in parts.
//! When a connection ends, its queue is discarded.

use super::connection::{self, Encryption};
use super::handshake::{self, Answer, Hello};
use super::{Links, PeerCount, count, frame::FrameWriter, socket};
use flotilla_client::dial;
use flotilla_node::protocol::message::{Channel, PeerMessage};
use flotilla_node::turn::effect::PeerAddress;
use flotilla_types::{GroupId, NodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The first wait between dials. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Bytes that a connection writes before it yields to others.
const WRITE_TURN_BYTES: usize = 1 << 20;
/// More transfers than a node sends at the same time.
const TRANSFERS_MAX: usize = 64;

/// One channel to one peer.
pub(super) struct Outgoing {
    shared: Rc<Shared>,
    task: JoinHandle<()>,
}

/// A message is queued only if fewer bytes wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueLimits {
    /// Bytes of messages in one piece.
    pub(super) whole_bytes_max: u64,
    /// Bytes of messages in parts. Checked only for such messages.
    pub(super) parts_bytes_max: u64,
}

struct Shared {
    peer: NodeId,
    channel: Channel,
    count: PeerCount,
    state: RefCell<State>,
    /// Wakes the task: bytes to write, a broken connection, or a reason to dial now.
    work: Notify,
}

struct State {
    address: PeerAddress,
    stream: Option<Rc<TcpStream>>,
    encryption: Encryption,
    /// The error of a failed write, for the task.
    broken: Option<io::Error>,
    /// The socket is full. The task continues when it is writable.
    blocked: bool,
    frames: FrameWriter,
    /// The last chunk of each snapshot transfer. If the connection ends, these transfers fail.
    transfers: BTreeMap<(GroupId, u64), u32>,
}

/// Why a connection ended.
enum Ended {
    /// The peer closed or reset it, mostly because its process ended.
    ByPeer(String),
    Broken(io::Error),
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Outgoing {
    pub(super) fn start(
        links: &Links,
        peer: NodeId,
        channel: Channel,
        address: &PeerAddress,
        count: PeerCount,
    ) -> Outgoing {
        let state = State {
            address: address.clone(),
            stream: None,
            encryption: None,
            broken: None,
            blocked: false,
            frames: FrameWriter::default(),
            transfers: BTreeMap::new(),
        };
        let shared = Rc::new(Shared {
            peer,
            channel,
            count,
            state: RefCell::new(state),
            work: Notify::new(),
        });
        let task = tokio::task::spawn_local(run(links.clone(), Rc::clone(&shared)));
        Outgoing { shared, task }
    }

    /// Sets the address for the next dial.
    pub(super) fn set_address(&self, address: &PeerAddress) {
        let mut state = self.shared.state.borrow_mut();
        if state.address != *address {
            address.clone_into(&mut state.address);
            self.shared.work.notify_one();
        }
    }

    /// Changes the address at once.
    pub(super) fn move_to(&self, address: &str) {
        address.clone_into(&mut self.shared.state.borrow_mut().address.address);
        self.reconnect();
    }

    /// Ends the connection, if there is one, and dials again.
    pub(super) fn reconnect(&self) {
        let mut state = self.shared.state.borrow_mut();
        if state.stream.is_some() {
            state.broken = Some(io::Error::other("the peer has another address or process"));
        }
        self.shared.work.notify_one();
    }

    pub(super) fn is_at(&self, address: &str) -> bool {
        self.shared.state.borrow().address.address == address
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.shared.state.borrow().address.security.public_key == key
    }

    pub(super) fn is_connected(&self) -> bool {
        self.shared.state.borrow().stream.is_some()
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.shared.state.borrow().frames.pending_bytes()
    }

    /// Whether the message must wait for a large one of its group.
    pub(super) fn must_wait(&self, message: &PeerMessage) -> bool {
        self.shared.state.borrow().frames.must_wait(message)
    }

    pub(super) fn dial_now(&self) {
        if !self.is_connected() {
            self.shared.work.notify_one();
        }
    }

    /// Queues a message. Returns false if there is no connection or the queue is full.
    pub(super) fn push(&self, message: &PeerMessage, limits: QueueLimits) -> bool {
        let mut state = self.shared.state.borrow_mut();
        let may_wait = state.stream.is_some() || self.shared.channel == Channel::Bulk;
        let in_parts = state.frames.parts_bytes();
        let whole_is_full =
            (state.frames.pending_bytes() - in_parts) as u64 >= limits.whole_bytes_max;
        let parts_are_full = in_parts as u64 >= limits.parts_bytes_max;
        if !may_wait || whole_is_full || (parts_are_full && state.frames.goes_in_parts(message)) {
            return false;
        }
        if let PeerMessage::SnapshotChunk { group, transfer, number, .. } = message {
            if state.transfers.len() >= TRANSFERS_MAX {
                state.transfers.pop_first();
            }
            state.transfers.insert((*group, *transfer), *number);
        }
        state.frames.push(message);
        true
    }

    /// Writes queued messages until the socket is full.
    pub(super) fn flush(&self) {
        let mut state = self.shared.state.borrow_mut();
        if state.stream.is_none() {
            if state.frames.pending_bytes() > 0 {
                self.shared.work.notify_one();
            }
        } else if !state.blocked && state.write(&self.shared.count) {
            self.shared.work.notify_one();
        }
    }
}

impl State {
    /// Writes until the queue is empty, the socket is full, or [`WRITE_TURN_BYTES`] are written.
    /// Returns whether the task must continue.
    fn write(&mut self, peer_count: &PeerCount) -> bool {
        let Some(stream) = self.stream.clone() else { return false };
        let (mut bytes, mut calls) = (0, 0);
        let left = loop {
            let chunk = self.frames.chunk();
            if chunk.is_empty() && !connection::has_encrypted(&self.encryption) {
                break false;
            }
            if bytes >= WRITE_TURN_BYTES {
                break true;
            }
            calls += 1;
            match connection::write(&stream, &mut self.encryption, chunk) {
                Ok(0) if !chunk.is_empty() => {
                    self.broken = Some(ErrorKind::WriteZero.into());
                    break true;
                }
                Ok(count) => {
                    bytes += count;
                    self.frames.advance(count);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break true,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    self.broken = Some(error);
                    break true;
                }
            }
        };
        self.blocked = left;
        count(peer_count, |stats| {
            stats.bytes_sent += bytes as u64;
            stats.frames_sent += self.frames.take_closed();
            stats.writes += calls;
        });
        left
    }
}

impl Shared {
    /// Resolves when the peer's address is no longer `address`. Sets `was_woken` if it takes a
    /// notification that has another reason.
    async fn moved_from(&self, address: &str, was_woken: &mut bool) {
        while self.state.borrow().address.address == address {
            self.work.notified().await;
            *was_woken = true;
        }
    }
}

/// Dials and serves connections until [`Outgoing`] is dropped.
async fn run(links: Links, shared: Rc<Shared>) {
    let (peer, bulk) = (shared.peer, shared.channel == Channel::Bulk);
    let mut backoff = BACKOFF_MIN;
    loop {
        if bulk {
            while shared.state.borrow().frames.pending_bytes() == 0 {
                shared.work.notified().await;
            }
        }
        let address = shared.state.borrow().address.clone();
        let mut was_woken = false;
        let connected = tokio::select! {
            biased;
            // The lookup of an old name may take long, and another process may run there.
            () = shared.moved_from(&address.address, &mut was_woken) => continue,
            connected = connect(&links, &shared, &address) => connected,
        };
        if was_woken {
            shared.work.notify_one();
        }
        if !bulk {
            links.note_refusal(peer, connected.as_ref().err().and_then(NotConnected::rejection));
        }
        let refused = match connected {
            Ok((stream, encryption)) => {
                let (since, stream) = (Instant::now(), Rc::new(stream));
                count(&shared.count, |stats| stats.connects += 1);
                {
                    let mut state = shared.state.borrow_mut();
                    (state.stream, state.encryption) = (Some(Rc::clone(&stream)), encryption);
                }
                if !bulk {
                    links.main_changed(peer, false);
                }
                let ended = serve(&shared, &stream).await;
                drop(stream);
                // After short connections, the backoff continues to grow.
                if since.elapsed() > BACKOFF_MAX {
                    backoff = BACKOFF_MIN;
                }
                match ended {
                    Ended::ByPeer(reason) => {
                        tracing::debug!(%peer, channel = ?shared.channel, "connection ended by the peer: {reason}");
                        true
                    }
                    Ended::Broken(error) => {
                        tracing::debug!(%peer, channel = ?shared.channel, "connection broke: {error}");
                        false
                    }
                }
            }
            Err(NotConnected::Refused) => true,
            Err(NotConnected::Io(error)) => {
                tracing::debug!(%peer, address = address.address, "cannot dial: {error}");
                false
            }
            Err(NotConnected::Removed) => {
                links.report(flotilla_node::turn::event::Event::Removed { by: peer });
                backoff = BACKOFF_MAX;
                false
            }
            Err(NotConnected::Unknown) => {
                // A new member is unknown only for a moment.
                if backoff >= BACKOFF_MAX {
                    let address = &address.address;
                    links.warn_once(format!(
                        "node {peer} at {address} does not know this node's key: was the data \
                         directory restored without its file node-key?"
                    ));
                }
                false
            }
            Err(NotConnected::Rejected(reason)) => {
                links.warn_once(format!(
                    "node {peer} at {} refuses the link: {reason}",
                    address.address
                ));
                backoff = BACKOFF_MAX;
                false
            }
        };
        let aborted = {
            let mut state = shared.state.borrow_mut();
            (state.stream, state.encryption, state.broken, state.blocked) =
                (None, None, None, false);
            state.frames.clear();
            std::mem::take(&mut state.transfers)
        };
        for ((group, transfer), number) in aborted {
            links.abort_transfer(peer, group, transfer, number);
        }
        if !bulk {
            links.main_changed(peer, refused);
        }
        let wait = links.jittered(backoff);
        backoff = (backoff * 2).min(BACKOFF_MAX);
        let _ = timeout(wait, shared.work.notified()).await;
    }
}

enum NotConnected {
    /// No process listens on the port.
    Refused,
    Io(io::Error),
    /// The handshake failed.
    Rejected(String),
    /// This node was removed from the cluster.
    Removed,
    /// The peer does not know this node with its key.
    Unknown,
}

impl NotConnected {
    fn rejection(&self) -> Option<&str> {
        match self {
            NotConnected::Rejected(reason) => Some(reason),
            _ => None,
        }
    }
}

async fn connect(
    links: &Links,
    shared: &Shared,
    address: &PeerAddress,
) -> Result<(TcpStream, Encryption), NotConnected> {
    let options = &links.0.options;
    let slow = || NotConnected::Io(ErrorKind::TimedOut.into());
    let resolved = options.resolver.resolve(&address.address).await;
    if let Some(failure) = options.resolver.failure(&address.address) {
        links.warn_once(format!("link to node {}: {failure}", shared.peer));
    }
    let addresses = resolved.map_err(|error| NotConnected::Io(error.into()))?;
    let stream = match dial(&addresses, options.connect_time_max).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            return Err(NotConnected::Refused);
        }
        Err(error) => return Err(NotConnected::Io(error)),
        Ok((stream, _)) => stream,
    };
    socket::set_options(&stream).map_err(NotConnected::Io)?;
    let hello = Hello {
        formats: handshake::LINK_FORMATS,
        cluster: options.cluster,
        node: options.node,
        to: shared.peer,
        incarnation: links.0.incarnation,
        number: links.next_number(),
        channel: shared.channel,
        address: options.advertised.clone(),
    };
    let greeting = connection::greet(options, address, stream, &hello);
    let (stream, encryption, answer) = match timeout(options.handshake_time_max, greeting).await {
        Err(_) => return Err(slow()),
        Ok(Err(handshake::HandshakeError::Io(error))) => return Err(NotConnected::Io(error)),
        Ok(Err(error)) => return Err(NotConnected::Rejected(error.to_string())),
        Ok(Ok(greeted)) => greeted,
    };
    match answer {
        Answer::Accepted { format }
            if (handshake::LINK_FORMATS.0..=handshake::LINK_FORMATS.1).contains(&format) =>
        {
            Ok((stream, encryption))
        }
        Answer::Accepted { format } => {
            Err(NotConnected::Rejected(format!("it chose the unknown link format {format}")))
        }
        Answer::Refused { reason } => Err(NotConnected::Rejected(reason)),
        Answer::Removed => Err(NotConnected::Removed),
        // It is a member, but does not know this yet.
        Answer::Joining => Err(NotConnected::Refused),
        Answer::Yourself => Err(NotConnected::Rejected(
            "it has this node's own id: a copy of the data directory runs there".to_owned(),
        )),
        Answer::NeedsTls => {
            // Its settings have changed since the cluster last recorded them.
            shared.state.borrow_mut().address.security.accepts_plain = false;
            Err(NotConnected::Unknown)
        }
        Answer::Unknown => Err(NotConnected::Unknown),
    }
}

/// Sends until the connection ends.
async fn serve(shared: &Shared, stream: &TcpStream) -> Ended {
    shared.state.borrow_mut().write(&shared.count);
    loop {
        let blocked = {
            let mut state = shared.state.borrow_mut();
            if let Some(error) = state.broken.take() {
                return match error.kind() {
                    ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
                        Ended::ByPeer(error.to_string())
                    }
                    _ => Ended::Broken(error),
                };
            }
            state.blocked
        };
        let interest =
            if blocked { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        let ready = tokio::select! {
            ready = stream.ready(interest) => ready,
            () = shared.work.notified() => continue,
        };
        let ready = match ready {
            Ok(ready) => ready,
            Err(error) => return Ended::Broken(error),
        };
        if ready.is_writable() && blocked {
            shared.state.borrow_mut().write(&shared.count);
            tokio::task::yield_now().await;
        }
        if ready.is_readable() || ready.is_read_closed() {
            // The peer sends nothing after the handshake, so the connection has ended.
            match stream.try_read(&mut [0; 64]) {
                Ok(0) => return Ended::ByPeer("closed".to_owned()),
                Ok(_) => return Ended::ByPeer("unexpected bytes".to_owned()),
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                    return Ended::ByPeer(error.to_string());
                }
                Err(error) => return Ended::Broken(error),
            }
        }
    }
}

impl Links {
    fn jittered(&self, wait: Duration) -> Duration {
        wait.mul_f64(0.75 + 0.5 * self.0.rng.borrow_mut().unit())
    }

    fn abort_transfer(&self, peer: NodeId, group: GroupId, transfer: u64, number: u32) {
        let messages =
            vec![PeerMessage::SnapshotTaken { group, transfer, number, accepted: false }];
        self.report(flotilla_node::turn::event::Event::Messages { from: peer, messages });
    }
}
