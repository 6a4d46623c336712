//! Accepts connections from peers and receives their messages.
//!
//! Connections and handshakes are limited, and each frame is checked. If a peer opens a second
//! connection for a channel, it replaces the first one, unless that belongs to another process that
//! still runs.

use super::frame::FrameReader;
use super::handshake::{self, Answer, Hello};
use super::socket;
use super::{Links, count};
use crate::tls::Socket;
use bytes::BytesMut;
use flotilla_node::protocol::message::Channel;
use flotilla_node::turn::event::Event;
use flotilla_types::NodeId;
use std::cell::Cell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Size of a read buffer. Messages are slices of it and keep it alive. So it is filled completely
/// before the next one is allocated: otherwise, a small entry could keep a large buffer alive.
const READ_BYTES: usize = 64 << 10;
/// Minimum space for a read.
const READ_BYTES_MIN: usize = 4 << 10;
/// Bytes that a connection reads before it yields to others.
const READ_TURN_BYTES: usize = 1 << 20;

/// The newest connection of a peer and channel.
pub(super) struct Current {
    pub(super) incarnation: u64,
    /// From its hello.
    pub(super) address: Option<String>,
    number: u64,
    /// False once a newer connection has replaced it.
    is_current: Rc<Cell<bool>>,
    task: AbortHandle,
}

impl Current {
    /// Closes the connection as if the peer had closed it.
    pub(super) fn close(&self) {
        self.task.abort();
    }

    /// Closes the connection and discards unread messages.
    pub(super) fn end(&self) {
        self.is_current.set(false);
        self.task.abort();
    }
}

pub(super) fn channel_number(channel: Channel) -> u8 {
    match channel {
        Channel::Main => 0,
        Channel::Bulk => 1,
    }
}

/// Accepts connections from other nodes until it is aborted.
pub async fn listen(links: Links, listener: TcpListener) {
    let mut greetings = VecDeque::<AbortHandle>::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                greetings.retain(|greeting| !greeting.is_finished());
                // The oldest one goes, so that silent connections cannot lock members out.
                if greetings.len() >= links.0.options.connections_max
                    && let Some(oldest) = greetings.pop_front()
                {
                    oldest.abort();
                }
                greetings.push_back(
                    tokio::task::spawn_local(greet(links.clone(), stream, from)).abort_handle(),
                );
            }
            Err(error) => {
                // Usually, the process has run out of file descriptors.
                links.warn_once(format!("cannot accept connections from other nodes: {error}"));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

impl Links {
    /// Decides on a connection. `key` is the public key that the dialing node has proven; `None`
    /// without TLS.
    fn answer(&self, hello: &Hello, key: Option<&str>) -> Answer {
        let options = &self.0.options;
        if (hello.cluster, hello.node, hello.to) == (options.cluster, options.node, options.node) {
            return Answer::Yourself;
        }
        match key {
            None if !options.accepts_plain => return Answer::NeedsTls,
            Some(key)
                if !self
                    .0
                    .peers
                    .borrow()
                    .get(&hello.node)
                    .is_some_and(|peer| peer.main.has_key(key)) =>
            {
                return if self.0.removed.borrow().contains(&hello.node) {
                    Answer::Removed
                } else {
                    Answer::Unknown
                };
            }
            _ => {}
        }
        match hello.check(options.cluster, options.node) {
            Ok(_) if self.0.removed.borrow().contains(&hello.node) => Answer::Removed,
            Ok(_)
                if self.0.incoming.borrow().len() >= options.connections_max
                    && !self.0.peers.borrow().contains_key(&hello.node) =>
            {
                Answer::Unknown
            }
            Ok(format) => Answer::Accepted { format },
            Err(reason) => Answer::Refused { reason },
        }
    }
}

async fn greet(links: Links, stream: TcpStream, from: SocketAddr) {
    let greeting = async {
        socket::set_options(&stream)?;
        let mut stream = Socket::accept(stream, &links.0.acceptor).await?;
        let hello = handshake::accept(&mut stream).await?;
        let key = stream.peer_key();
        let mut answer = links.answer(&hello, key.as_deref());
        if matches!(answer, Answer::Accepted { .. }) {
            answer = match links.find_duplicate(&hello).await {
                Some(reason) => {
                    links.report(Event::Duplicate { peer: hello.node });
                    Answer::Refused { reason }
                }
                // The node may have been removed meanwhile.
                None => links.answer(&hello, key.as_deref()),
            };
        }
        handshake::answer(&mut stream, &answer).await?;
        Ok::<_, handshake::HandshakeError>((hello, answer, stream))
    };
    let refusal = match timeout(links.0.options.handshake_time_max, greeting).await {
        Ok(Ok((hello, Answer::Accepted { .. }, stream))) => {
            return drop(tokio::task::spawn_local(serve(links, hello, stream)));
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
    let key = (hello.node, channel_number(hello.channel));
    let main = hello.channel == Channel::Main;
    let replaced = {
        let mut incoming = links.0.incoming.borrow_mut();
        if incoming.get(&key).is_some_and(|current| {
            current.incarnation == hello.incarnation && current.number >= hello.number
        }) {
            return;
        }
        incoming.remove(&key)
    };
    if let Some(old) = replaced {
        old.end();
        if main && old.incarnation != hello.incarnation {
            links.leave_process(hello.node);
        }
        if main {
            links.main_changed(hello.node, false);
        }
    }
    let is_current = Rc::new(Cell::new(true));
    // A separate task, which a newer connection can abort.
    let task = tokio::task::spawn_local(receive(
        links.clone(),
        hello.node,
        stream,
        Rc::clone(&is_current),
    ));
    let (incarnation, number) = (hello.incarnation, hello.number);
    let current = Current {
        incarnation,
        address: hello.address,
        number,
        is_current: Rc::clone(&is_current),
        task: task.abort_handle(),
    };
    links.0.incoming.borrow_mut().insert(key, current);
    if main {
        links.follow_address(hello.node);
        links.main_changed(hello.node, false);
        links.dial_now(hello.node);
    }
    let ended = task.await;
    if !is_current.get() {
        return;
    }
    if let Ok(Some(reason)) = ended {
        links.warn_once(format!("closed the connection from node {}: {reason}", hello.node));
    }
    links.0.incoming.borrow_mut().remove(&key);
    links.drop_unused_counts();
    if main {
        links.main_changed(hello.node, false);
    }
}

/// Reads frames until the connection ends. Returns the reason if a frame is invalid.
async fn receive(
    links: Links,
    from: NodeId,
    mut stream: Socket,
    is_current: Rc<Cell<bool>>,
) -> Option<String> {
    let (mut frames, mut buffer, mut turn_bytes) = (FrameReader::default(), BytesMut::new(), 0);
    // Each read allocates space for as many messages as the last one had.
    let mut message_count = 0;
    let peer_count = links.count_of(from);
    loop {
        if buffer.capacity() - buffer.len() < READ_BYTES_MIN {
            buffer.reserve(READ_BYTES.max(frames.missing_bytes(&buffer)));
        }
        let bytes = match stream.read_buf(&mut buffer).await {
            Ok(0) => return None,
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::debug!(peer = %from, "connection from the peer broke: {error}");
                return None;
            }
        };
        if !is_current.get() {
            return None;
        }
        let (mut messages, mut frame_count) = (Vec::with_capacity(message_count), 0);
        let outcome = loop {
            match frames.next(&mut buffer, &mut messages) {
                Ok(true) => frame_count += 1,
                Ok(false) => break None,
                Err(error) => break Some(error.to_string()),
            }
        };
        message_count = messages.len();
        count(&peer_count, |stats| {
            stats.bytes_received += bytes as u64;
            stats.frames_received += frame_count;
            stats.reads += 1;
            stats.messages_received += message_count as u64;
        });
        if !messages.is_empty() {
            links.report(Event::Messages { from, messages });
        }
        if outcome.is_some() {
            return outcome;
        }
        turn_bytes += bytes;
        if turn_bytes >= READ_TURN_BYTES {
            turn_bytes = 0;
            tokio::task::yield_now().await;
        }
    }
}
