//! Queues and writes the messages of one open connection, on the thread of its peer.
//!
//! [`Sender::flush`] writes directly to the socket. If that is full, [`Sender::run`] writes the
//! rest. The queue ends with the connection, so no message is ever sent twice.

use super::connection::{self, Encryption};
use super::frame::FrameWriter;
use super::remote::Remote;
use super::send_budget::Account;
use super::unsent;
use flotilla_protocol::message::PeerMessage;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Notify;

/// Bytes that a connection writes before it yields to others.
const WRITE_TURN_BYTES: usize = 1 << 20;

pub(super) struct Sender {
    stream: TcpStream,
    remote: Arc<Remote>,
    /// Another thread locks it only for metrics.
    queue: Mutex<Queue>,
    /// Wakes [`Sender::run`] when a write is incomplete.
    blocked: Notify,
}

struct Queue {
    frames: FrameWriter,
    account: Account,
    encryption: Encryption,
    /// Only [`Sender::run`] writes, until the queue is empty.
    is_blocked: bool,
    /// The error of a failed write.
    error: Option<io::Error>,
    /// Messages that the peer's counters do not include yet.
    new_messages: u64,
}

impl Sender {
    pub(super) fn new(
        stream: TcpStream,
        encryption: Encryption,
        remote: Arc<Remote>,
        account: Account,
    ) -> Sender {
        let queue = Queue {
            frames: FrameWriter::default(),
            account,
            encryption,
            is_blocked: false,
            error: None,
            new_messages: 0,
        };
        Sender { stream, remote, queue: Mutex::new(queue), blocked: Notify::new() }
    }

    pub(super) fn remote(&self) -> &Remote {
        &self.remote
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.lock().frames.pending_bytes()
    }

    /// Queues or refuses each message.
    pub(super) fn push(&self, messages: impl IntoIterator<Item = PeerMessage>) {
        let mut queue = self.lock();
        for message in messages {
            if !queue.try_push(&message) {
                self.push_to_full_queue(&mut queue, message);
            }
        }
    }

    #[cold]
    fn push_to_full_queue(&self, queue: &mut Queue, message: PeerMessage) {
        // With a small budget, one turn can fill the queue although the socket has space.
        self.write_unless_blocked(queue);
        if queue.try_push(&message) {
            return;
        }
        if let Some(short) = unsent::without_data(&message)
            && queue.try_push(&short)
        {
            return;
        }
        if queue.frames.must_wait(&message) {
            // The follower gets the earlier appends of the group, and then finds the gap itself.
            self.remote.count(|stats| stats.messages_dropped += 1);
        } else {
            self.remote.refuse(message);
        }
    }

    /// Writes queued messages until the socket is full.
    pub(super) fn flush(&self) {
        let mut queue = self.lock();
        let new_messages = std::mem::take(&mut queue.new_messages);
        if new_messages > 0 {
            self.remote.count(|stats| stats.messages_sent += new_messages);
            self.write_unless_blocked(&mut queue);
        }
    }

    /// Completes blocked writes, until the peer closes the connection.
    ///
    /// # Errors
    /// If the connection breaks.
    pub(super) async fn run(self: Arc<Self>) -> io::Result<()> {
        loop {
            let interest = self.lock().interest()?;
            let ready = tokio::select! {
                ready = self.stream.ready(interest) => ready?,
                () = self.blocked.notified() => continue,
            };
            if ready.is_writable() && interest.is_writable() {
                self.write(&mut self.lock());
                tokio::task::yield_now().await;
            }
            if ready.is_readable() {
                // The peer sends nothing after the handshake, so the connection has ended.
                match self.stream.try_read(&mut [0; 64]) {
                    Ok(_) => return Ok(()),
                    Err(error) if is_temporary(&error) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }

    fn write_unless_blocked(&self, queue: &mut Queue) {
        if queue.is_blocked {
            return;
        }
        self.write(queue);
        if queue.is_blocked {
            self.blocked.notify_one();
        }
    }

    /// Writes until the queue is empty, the socket is full, or [`WRITE_TURN_BYTES`] are written.
    fn write(&self, queue: &mut Queue) {
        let mut bytes = 0;
        let mut calls = 0;
        while queue.has_bytes() && bytes < WRITE_TURN_BYTES {
            calls += 1;
            match queue.write_chunk(&self.stream) {
                Ok(count) => bytes += count,
                Err(error) if is_temporary(&error) => break,
                Err(error) => {
                    queue.error = Some(error);
                    break;
                }
            }
        }
        queue.is_blocked = queue.has_bytes();
        queue.account.settle(&queue.frames);
        self.remote.count(|stats| {
            stats.bytes_sent += bytes as u64;
            stats.frames_sent += queue.frames.take_closed();
            stats.writes += calls;
        });
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    fn try_push(&mut self, message: &PeerMessage) -> bool {
        let is_queued = self.account.try_push(&mut self.frames, message);
        self.new_messages += u64::from(is_queued);
        is_queued
    }

    fn has_bytes(&self) -> bool {
        self.frames.pending_bytes() > 0 || connection::has_encrypted(&self.encryption)
    }

    fn write_chunk(&mut self, stream: &TcpStream) -> io::Result<usize> {
        let chunk = self.frames.chunk();
        let count = connection::write(stream, &mut self.encryption, chunk)?;
        if count == 0 && !chunk.is_empty() {
            return Err(ErrorKind::WriteZero.into());
        }
        self.frames.advance(count);
        Ok(count)
    }

    /// The events of the socket to wait for, or the error of the last write.
    fn interest(&mut self) -> io::Result<Interest> {
        match self.error.take() {
            Some(error) => Err(error),
            None if self.is_blocked => Ok(Interest::READABLE | Interest::WRITABLE),
            None => Ok(Interest::READABLE),
        }
    }
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
