//! Dials peers. Each channel of each peer has an [`Outgoing`], which keeps a connection open and
//! passes the node's messages to its [`Sender`].

use super::LOG_TARGET;
use super::Links;
use super::connection::{self, Encryption};
use super::handshake::{self, Answer, Hello};
use super::remote::Remote;
use super::send_budget::Account;
use super::sender::Sender;
use super::socket::{self, Traffic};
use super::thread::LinkThread;
use crate::tls::NodeKey;
use flotilla_client::dial;
use flotilla_node::turn::effect::PeerAddress;
use flotilla_node::turn::event::Event;
use flotilla_protocol::message::{Channel, PeerMessage};
use flotilla_types::GroupId;
use flotilla_types::failure_detection::{DIAL_BACKOFF_MAX, DIAL_JITTER_PERCENT};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The first wait between dials. It doubles up to [`DIAL_BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// More transfers than a node sends at the same time.
const TRANSFERS_MAX: usize = 64;

/// One channel to one peer.
pub(super) struct Outgoing {
    shared: Rc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    remote: Arc<Remote>,
    channel: Channel,
    thread: Rc<LinkThread>,
    state: RefCell<State>,
    /// Wakes the task: there is a reason to dial now.
    work: Notify,
}

struct State {
    address: PeerAddress,
    /// The open connection.
    sender: Option<Arc<Sender>>,
    must_reconnect: bool,
    /// Messages for a sender on another thread, or chunks for a bulk connection that is opening.
    waiting: Vec<PeerMessage>,
    /// The last chunk of each snapshot transfer. If the connection ends, these transfers fail.
    transfers: BTreeMap<(GroupId, u64), u32>,
}

/// The task of an [`Outgoing`].
struct Dialer {
    links: Links,
    shared: Rc<Shared>,
    backoff: Duration,
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Outgoing {
    pub(super) fn start(
        links: &Links,
        remote: &Arc<Remote>,
        channel: Channel,
        address: &PeerAddress,
    ) -> Outgoing {
        let state = State {
            address: address.clone(),
            sender: None,
            must_reconnect: false,
            waiting: Vec::new(),
            transfers: BTreeMap::new(),
        };
        let shared = Rc::new(Shared {
            remote: Arc::clone(remote),
            channel,
            thread: Rc::clone(&links.0.threads[remote.thread]),
            state: RefCell::new(state),
            work: Notify::new(),
        });
        let dialer =
            Dialer { links: links.clone(), shared: Rc::clone(&shared), backoff: BACKOFF_MIN };
        let task = tokio::task::spawn_local(dialer.run());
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
        state.must_reconnect = state.sender.is_some();
        self.shared.work.notify_one();
    }

    pub(super) fn is_at(&self, address: &str) -> bool {
        self.shared.state.borrow().address.address == address
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.shared.state.borrow().address.security.public_key == key
    }

    pub(super) fn is_connected(&self) -> bool {
        self.shared.state.borrow().sender.is_some()
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.shared.state.borrow().sender.as_ref().map_or(0, |sender| sender.pending_bytes())
    }

    pub(super) fn dial_now(&self) {
        if !self.is_connected() {
            self.shared.work.notify_one();
        }
    }

    /// Queues a message until the next flush, or refuses it.
    pub(super) fn push(&self, message: PeerMessage) {
        let mut state = self.shared.state.borrow_mut();
        let may_wait = self.shared.channel == Channel::Bulk && state.waiting.len() < TRANSFERS_MAX;
        if state.sender.is_none() && !may_wait {
            return self.shared.remote.refuse(message);
        }
        if let PeerMessage::SnapshotChunk { group, transfer, number, .. } = message {
            if state.transfers.len() >= TRANSFERS_MAX {
                state.transfers.pop_first();
            }
            state.transfers.insert((group, transfer), number);
        }
        match &state.sender {
            Some(sender) if self.shared.thread.is_own() => sender.push([message]),
            _ => state.waiting.push(message),
        }
    }

    pub(super) fn flush(&self) {
        self.shared.flush();
    }
}

impl Shared {
    fn flush(&self) {
        let state = &mut *self.state.borrow_mut();
        match &state.sender {
            Some(sender) => self.thread.send(sender, std::mem::take(&mut state.waiting)),
            None if state.waiting.is_empty() => {}
            None => self.work.notify_one(),
        }
    }

    /// Discards the connection and its messages.
    fn disconnect(&self) {
        let mut state = self.state.borrow_mut();
        state.sender = None;
        state.must_reconnect = false;
        state.waiting.clear();
        for ((group, transfer), number) in std::mem::take(&mut state.transfers) {
            let refusal = PeerMessage::SnapshotTaken { group, transfer, number, accepted: false };
            self.remote.answer_instead(refusal);
        }
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        while !condition(&self.state.borrow()) {
            self.work.notified().await;
        }
    }

    /// Resolves when the peer's address is no longer `address`. Sets `was_woken` if it takes a
    /// notification that has another reason.
    async fn moved_from(&self, address: &str, was_woken: &mut bool) {
        while self.state.borrow().address.address == address {
            self.work.notified().await;
            *was_woken = true;
        }
    }
}

impl Dialer {
    /// Dials and serves connections until [`Outgoing`] is dropped.
    async fn run(mut self) {
        let shared = Rc::clone(&self.shared);
        let peer = shared.remote.node;
        let is_main = shared.channel == Channel::Main;
        loop {
            shared.wait_until(|state| is_main || !state.waiting.is_empty()).await;
            let address = shared.state.borrow().address.clone();
            let mut was_woken = false;
            let connected = tokio::select! {
                biased;
                // The lookup of an old name may take long, and another process may run there.
                () = shared.moved_from(&address.address, &mut was_woken) => continue,
                connected = self.open(&address) => connected,
            };
            if was_woken {
                shared.work.notify_one();
            }
            if is_main {
                let rejection = connected.as_ref().err().and_then(NotConnected::rejection);
                self.links.note_refusal(peer, rejection);
            }
            let refused = match connected {
                Ok(sender) => self.serve(sender).await,
                Err(failure) => {
                    self.handle_failure(&failure, &address.address);
                    matches!(failure, NotConnected::Refused)
                }
            };
            shared.disconnect();
            if is_main {
                self.links.main_changed(peer, refused);
            }
            self.back_off().await;
        }
    }

    async fn open(&self, address: &PeerAddress) -> Result<Arc<Sender>, NotConnected> {
        let (stream, encryption) = connect(&self.links, &self.shared, address).await?;
        socket::set_keepalive(&stream, Traffic::Quiet).map_err(NotConnected::Io)?;
        let stream = self.shared.thread.adopt(stream).await.map_err(NotConnected::Io)?;
        let account = Account::new(&self.links.0.send_budget);
        Ok(Arc::new(Sender::new(stream, encryption, Arc::clone(&self.shared.remote), account)))
    }

    /// Returns whether the peer has ended the connection, which mostly means that its process
    /// ended.
    async fn serve(&mut self, sender: Arc<Sender>) -> bool {
        let shared = &self.shared;
        let peer = shared.remote.node;
        let since = Instant::now();
        shared.remote.count(|stats| stats.connects += 1);
        shared.state.borrow_mut().sender = Some(Arc::clone(&sender));
        match shared.channel {
            Channel::Main => self.links.main_changed(peer, false),
            Channel::Bulk => {
                shared.flush();
                shared.thread.flush();
            }
        }
        let ended = tokio::select! {
            biased;
            () = shared.wait_until(|state| state.must_reconnect) => {
                Err(io::Error::other("the peer has another address or process"))
            }
            ended = shared.thread.run(sender.run()) => ended.flatten(),
        };
        // After short connections, the backoff continues to grow.
        if since.elapsed() > DIAL_BACKOFF_MAX {
            self.backoff = BACKOFF_MIN;
        }
        let Err(error) = ended else {
            tracing::debug!(
                target: LOG_TARGET,
                %peer,
                channel = ?shared.channel,
                "connection ended by the peer"
            );
            return true;
        };
        tracing::debug!(
            target: LOG_TARGET,
            %peer,
            channel = ?shared.channel,
            "connection broke: {error}"
        );
        matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
    }

    fn handle_failure(&mut self, failure: &NotConnected, address: &str) {
        let peer = self.shared.remote.node;
        match failure {
            NotConnected::Refused => {}
            NotConnected::Io(error) => {
                tracing::debug!(target: LOG_TARGET, %peer, address, "cannot dial: {error}")
            }
            NotConnected::Removed => {
                self.links.report(Event::Removed { by: peer });
                self.backoff = DIAL_BACKOFF_MAX;
            }
            // A new member is unknown only for a moment.
            NotConnected::Unknown if self.backoff < DIAL_BACKOFF_MAX => {}
            NotConnected::Unknown => self.links.warn_once(format!(
                "node {peer} at {address} does not know this node's key: was the data directory \
                 restored without its file node-key?"
            )),
            NotConnected::Rejected(reason) => {
                if reason.contains(handshake::OTHER_CLUSTER) {
                    self.links.report(Event::Stranger { peer });
                }
                let line = format!("node {peer} at {address} refuses the link: {reason}");
                self.links.warn_once(line);
                self.backoff = DIAL_BACKOFF_MAX;
            }
        }
    }

    async fn back_off(&mut self) {
        let share = f64::from(DIAL_JITTER_PERCENT) / 100.0;
        let jitter = 1.0 - share + 2.0 * share * self.links.0.rng.borrow_mut().unit();
        let wait = self.backoff.mul_f64(jitter);
        self.backoff = (self.backoff * 2).min(DIAL_BACKOFF_MAX);
        let _ = timeout(wait, self.shared.work.notified()).await;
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
        links.warn_once(format!("link to node {}: {failure}", shared.remote.node));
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
        formats: links.0.formats.get(),
        cluster: options.cluster,
        node: options.node,
        to: shared.remote.node,
        incarnation: links.0.incarnation,
        number: links.next_number(),
        channel: shared.channel,
        address: options.advertised.clone(),
        http: options.advertised_http.clone(),
    };
    let greeting = connection::greet(options, address, stream, &hello);
    let (stream, encryption, answer) = match timeout(options.handshake_time_max, greeting).await {
        Err(_) => return Err(slow()),
        Ok(Err(handshake::HandshakeError::Io(error))) if NodeKey::is_other_key(&error) => {
            links.tell_stranger(&addresses, hello).await;
            return Err(NotConnected::Io(error));
        }
        Ok(Err(handshake::HandshakeError::Io(error))) => return Err(NotConnected::Io(error)),
        Ok(Err(error)) => return Err(NotConnected::Rejected(error.to_string())),
        Ok(Ok(greeted)) => greeted,
    };
    match answer {
        Answer::Accepted { format } if (hello.formats.0..=hello.formats.1).contains(&format) => {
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
            // Its settings have changed since the cluster last recorded them, or it runs as another
            // user of this machine.
            shared.state.borrow_mut().address.security.accepts_plain = false;
            Err(NotConnected::Unknown)
        }
        Answer::Unknown => Err(NotConnected::Unknown),
    }
}
