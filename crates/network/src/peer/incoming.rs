//! Accepts connections from peers, and starts a [`Receiver`] for each.
//!
//! Connections and handshakes are limited, and each frame is checked. If a peer opens a second
//! connection for a channel, it replaces the first one, unless that belongs to another process that
//! still runs.

use super::Claim;
use super::handshake::{self, Answer, Hello};
use super::receive_budget::ReceiveBudget;
use super::receiver::{Gate, ReceiveError, Receiver};
use super::thread::LinkThread;
use super::{LOG_TARGET, Links, socket};
use crate::tls::Socket;
use flotilla_host::async_thread::Task;
use flotilla_node::turn::event::Event;
use flotilla_protocol::message::Channel;
use flotilla_types::NodeId;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// A node and the number of a channel.
pub(super) type Key = (NodeId, u8);

/// The newest connection of a peer and channel. Dropping it closes the connection.
pub(super) struct Current {
    pub(super) incarnation: u64,
    /// From its hello.
    pub(super) address: Option<String>,
    number: u64,
    gate: Arc<Gate>,
    task: AbortHandle,
}

impl Current {
    /// Closes the connection as if the peer had closed it.
    pub(super) fn close(&self) {
        self.gate.close();
        self.task.abort();
    }
}

impl Drop for Current {
    fn drop(&mut self) {
        self.close();
    }
}

pub(super) fn key_of(node: NodeId, channel: Channel) -> Key {
    (node, channel as u8)
}

/// The keys of all connections from a node.
pub(super) fn keys_of(node: NodeId) -> RangeInclusive<Key> {
    (node, 0)..=(node, u8::MAX)
}

/// Accepts connections from other nodes until it is aborted.
pub fn listen(links: Links, listener: TcpListener) -> Task {
    Box::pin(async move {
        let mut greetings = VecDeque::<AbortHandle>::new();
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    greetings.retain(|greeting| !greeting.is_finished());
                    // The oldest one ends, so that silent connections cannot lock members out.
                    if greetings.len() >= links.0.options.connections_max
                        && let Some(oldest) = greetings.pop_front()
                    {
                        oldest.abort();
                    }
                    let greeting = tokio::task::spawn_local(greet(links.clone(), stream, from));
                    greetings.push_back(greeting.abort_handle());
                }
                Err(error) => {
                    // Usually, the process has run out of file descriptors.
                    links.warn_once(format!("cannot accept connections from other nodes: {error}"));
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    })
}

impl Links {
    /// Decides on a connection. `key` is the public key that the dialing node has proven; `None`
    /// without TLS.
    fn answer(&self, hello: &Hello, key: Option<&str>, allows_plain: bool) -> Answer {
        let options = &self.0.options;
        if (hello.cluster, hello.node, hello.to) == (options.cluster, options.node, options.node) {
            return Answer::Yourself;
        }
        if key.is_none() && !allows_plain {
            return Answer::NeedsTls;
        }
        let peers = self.0.peers.borrow();
        let peer = peers.get(&hello.node);
        let is_removed = self.0.removed.borrow().contains(&hello.node);
        if let Some(key) = key
            && !peer.is_some_and(|peer| peer.main.has_key(key))
        {
            return if is_removed { Answer::Removed } else { Answer::Unknown };
        }
        let is_crowded = self.0.incoming.borrow().len() >= options.connections_max;
        match hello.check(options.cluster, options.node, self.0.formats.get()) {
            Ok(_) if is_removed => Answer::Removed,
            Ok(_) if is_crowded && peer.is_none() => Answer::Unknown,
            Ok(format) => Answer::Accepted { format },
            Err(reason) => Answer::Refused { reason },
        }
    }
}

async fn greet(links: Links, stream: TcpStream, from: SocketAddr) {
    let greeting = async {
        socket::set_options(&stream)?;
        let allows_plain = links.0.options.allows_plain(&stream);
        let allows_claim = links.0.options.allows_claim(&stream, from);
        let mut stream = Socket::accept(stream, &links.0.acceptor).await?;
        let hello = handshake::accept(&mut stream).await?;
        let key = stream.peer_key();
        let mut answer = links.answer(&hello, key.as_deref(), allows_plain);
        if matches!(answer, Answer::Accepted { .. }) {
            answer = match links.find_duplicate(&hello).await {
                Some(reason) => {
                    links.report(Event::Duplicate { peer: hello.node });
                    Answer::Refused { reason }
                }
                // The node may have been removed meanwhile.
                None => links.answer(&hello, key.as_deref(), allows_plain),
            };
        }
        handshake::answer(&mut stream, &answer).await?;
        if hello.cluster != links.0.options.cluster
            && allows_claim
            && let Some(claim) = Claim::of(&hello)
        {
            let _ = links.0.claim.set(claim);
        }
        Ok::<_, handshake::HandshakeError>((hello, answer, stream))
    };
    let refusal = match timeout(links.0.options.handshake_time_max, greeting).await {
        Ok(Ok((hello, Answer::Accepted { .. }, stream))) => {
            tokio::task::spawn_local(serve(links, hello, stream));
            return;
        }
        // The other node tries again, and logs it if that does not help.
        Ok(Ok((_, Answer::NeedsTls | Answer::Unknown, _))) => return,
        Ok(Ok((_, Answer::Refused { reason }, _))) => reason,
        Ok(Ok((hello, Answer::Removed, _))) => {
            format!("node {} was removed from the cluster", hello.node)
        }
        Ok(Ok((hello, _, _))) => format!(
            "it has the id of this node, {}: a copy of the data directory runs there",
            hello.node
        ),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the handshake took too long".to_owned(),
    };
    links.0.refused.set(links.0.refused.get() + 1);
    // Without the port, which differs each time: otherwise, each line would be new.
    links.warn_once(format!("refused a connection from {} on the peer port: {refusal}", from.ip()));
}

/// Receives messages on a connection after its handshake, if it is the newest of its peer.
async fn serve(links: Links, hello: Hello, stream: Socket) {
    if !replace_older(&links, &hello) {
        return;
    }
    let Hello { node, channel, incarnation, number, address, .. } = hello;
    let key = key_of(node, channel);
    let remote = links.remote(node);
    let thread = Rc::clone(&links.0.threads[remote.thread]);
    let gate = Arc::new(Gate::new(remote));
    let budget = Arc::clone(&links.0.receive_budget);
    // A separate task, which a newer connection can abort. It starts after `LinkUp` is reported.
    let task = tokio::task::spawn_local(receive(stream, thread, Arc::clone(&gate), budget));
    let current = Current {
        incarnation,
        address,
        number,
        gate: Arc::clone(&gate),
        task: task.abort_handle(),
    };
    links.0.incoming.borrow_mut().insert(key, current);
    if channel == Channel::Main {
        links.follow_address(node);
        links.main_changed(node, false);
        links.dial_now(node);
    }

    let ended = task.await;
    let is_own = |current: &Current| Arc::ptr_eq(&current.gate, &gate);
    if !links.0.incoming.borrow().get(&key).is_some_and(is_own) {
        return;
    }
    match ended {
        Ok(Err(ReceiveError::Frame(error))) => {
            links.warn_once(format!("closed the connection from node {node}: {error}"));
        }
        Ok(Err(ReceiveError::Io(error))) => {
            tracing::debug!(
                target: LOG_TARGET,
                peer = %node,
                "connection from the peer broke: {error}"
            );
        }
        Ok(Ok(())) | Err(_) => {}
    }
    links.0.incoming.borrow_mut().remove(&key);
    links.drop_unused_remotes();
    if channel == Channel::Main {
        links.main_changed(node, false);
    }
}

/// Closes the connection that this one replaces. Returns false if that one is newer.
fn replace_older(links: &Links, hello: &Hello) -> bool {
    let key = key_of(hello.node, hello.channel);
    let mut incoming = links.0.incoming.borrow_mut();
    let Some(current) = incoming.get(&key) else { return true };
    let is_same_process = current.incarnation == hello.incarnation;
    if is_same_process && current.number >= hello.number {
        return false;
    }
    incoming.remove(&key);
    drop(incoming);
    if hello.channel == Channel::Main {
        if !is_same_process {
            links.leave_process(hello.node);
        }
        links.main_changed(hello.node, false);
    }
    true
}

async fn receive(
    socket: Socket,
    thread: Rc<LinkThread>,
    gate: Arc<Gate>,
    budget: Arc<ReceiveBudget>,
) -> Result<(), ReceiveError> {
    let (stream, decryption) = socket.into_parts();
    let stream = thread.adopt(stream).await?;
    thread.run(Receiver::new(stream, decryption, gate, budget).run()).await?
}
