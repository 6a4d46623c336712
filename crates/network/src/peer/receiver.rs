//! Reads, decrypts and decodes the messages of one open connection, on the thread of its peer.

use super::frame::{FRAME_BYTES_MAX, FrameError, FrameReader};
use super::receive_budget::{Permit, ReceiveBudget};
use super::remote::Remote;
use super::socket::{self, Traffic};
use bytes::BytesMut;
use flotilla_protocol::message::PeerMessage;
use rustls::ServerConnection;
use std::future::poll_fn;
use std::io::{self, BufRead};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, interval};

/// The size of a read buffer follows the traffic, within these limits.
pub(super) const BUFFER_BYTES_MIN: usize = 2 << 10;
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// A buffer has space for this many reads of the largest recent size.
const BUFFER_READS: usize = 8;
/// Bytes that a connection reads before it yields to others.
const READ_TURN_BYTES: usize = 1 << 20;
/// A connection needs a permit to receive more of one message.
const BYTES_WITHOUT_PERMIT_MAX: usize = FRAME_BYTES_MAX;
/// How often the buffer shrinks. A connection that is silent for a whole interval is quiet. The
/// keepalive of a busy connection would have ended it by then if it were broken.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// The way from one connection to the node. After [`Gate::close`] returns, no message passes.
pub(super) struct Gate {
    remote: Arc<Remote>,
    is_open: Mutex<bool>,
}

pub(super) struct Receiver {
    stream: TcpStream,
    decryption: Option<Box<ServerConnection>>,
    decoder: Decoder,
    gate: Arc<Gate>,
    budget: Arc<ReceiveBudget>,
    permit: Option<Permit>,
    traffic: Traffic,
    /// Whether bytes have arrived since the last idle check.
    has_read: bool,
    /// Read since messages were last passed to the node.
    undelivered_bytes: usize,
    /// Since when bytes arrive without the node learning of them.
    arriving_since: Option<Instant>,
    /// The memory that `budget` counts for this connection.
    counted_bytes: usize,
}

/// Turns bytes into messages.
#[derive(Default)]
struct Decoder {
    frames: FrameReader,
    /// Messages are slices of it and keep it alive. So it is filled before the next one is
    /// allocated: otherwise, a small value could keep a large buffer alive.
    buffer: BytesMut,
    /// The largest read since the last idle check.
    read_bytes_max: usize,
    messages: Vec<PeerMessage>,
    frame_count: u64,
    /// Whether the last part of a large message has arrived.
    has_assembled: bool,
}

impl Gate {
    pub(super) fn new(remote: Arc<Remote>) -> Gate {
        Gate { remote, is_open: Mutex::new(true) }
    }

    pub(super) fn close(&self) {
        *self.is_open.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }

    fn pass(&self, messages: Vec<PeerMessage>) {
        // The lock is held until the messages are in the node's queue.
        let is_open = self.is_open.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_open {
            self.remote.deliver(messages);
        }
    }
}

impl Receiver {
    pub(super) fn new(
        stream: TcpStream,
        decryption: Option<Box<ServerConnection>>,
        gate: Arc<Gate>,
        budget: Arc<ReceiveBudget>,
    ) -> Receiver {
        Receiver {
            stream,
            decryption,
            decoder: Decoder::default(),
            gate,
            budget,
            permit: None,
            traffic: Traffic::Busy,
            has_read: true,
            undelivered_bytes: 0,
            arriving_since: None,
            counted_bytes: 0,
        }
    }

    /// Receives until the peer closes the connection.
    ///
    /// # Errors
    /// If the connection breaks, or a frame is invalid.
    pub(super) async fn run(mut self) -> Result<(), ReceiveError> {
        let mut idle_checks = interval(IDLE_CHECK_INTERVAL);
        idle_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut turn_bytes = 0;
        loop {
            self.budget.count_buffer(&mut self.counted_bytes, self.decoder.memory_bytes());
            let bytes = tokio::select! {
                biased;
                bytes = self.read() => bytes?,
                _ = idle_checks.tick() => {
                    self.check_idle()?;
                    continue;
                }
            };
            let Some(bytes) = bytes else { return Ok(()) };
            self.note_read(bytes)?;
            self.deliver().await;
            self.update_permit().await;
            turn_bytes += bytes;
            if turn_bytes >= READ_TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Reads once, and decodes the complete frames. Returns the number of plain bytes, or `None`
    /// at the end of the connection. It is safe to drop the future.
    async fn read(&mut self) -> Result<Option<usize>, ReceiveError> {
        let Some(decryption) = &mut self.decryption else {
            self.decoder.reserve();
            let bytes = self.stream.read_buf(&mut self.decoder.buffer).await?;
            self.decoder.decode()?;
            return Ok((bytes > 0).then_some(bytes));
        };
        // The TLS library would read only 4 KiB per system call.
        let read_records = poll_fn(|cx| {
            let mut space = [const { MaybeUninit::uninit() }; BUFFER_BYTES_MAX];
            let mut records = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut records))?;
            Poll::Ready(self.decoder.decrypt(decryption, records.filled()))
        });
        read_records.await
    }

    fn note_read(&mut self, bytes: usize) -> io::Result<()> {
        self.has_read = true;
        self.undelivered_bytes += bytes;
        self.decoder.read_bytes_max = self.decoder.read_bytes_max.max(bytes);
        self.gate.remote.count(|stats| {
            stats.reads += 1;
            stats.bytes_received += bytes as u64;
            stats.frames_received += std::mem::take(&mut self.decoder.frame_count);
            stats.messages_received += self.decoder.messages.len() as u64;
        });
        self.set_traffic(Traffic::Busy)
    }

    /// Passes the decoded messages to the node, and waits if it has too many.
    async fn deliver(&mut self) {
        let count = self.decoder.messages.len();
        if count == 0 {
            return self.report_progress();
        }
        self.arriving_since = None;
        // The next read probably has as many messages.
        let messages = std::mem::replace(&mut self.decoder.messages, Vec::with_capacity(count));
        let bytes = std::mem::take(&mut self.undelivered_bytes)
            + messages.capacity() * size_of::<PeerMessage>();
        let turn_ended = self.budget.add_to_turn(bytes);
        self.gate.pass(messages);
        if let Some(turn_ended) = turn_ended {
            turn_ended.await;
        }
    }

    /// Heartbeats may wait behind a large message. The peer is not silent while that arrives.
    fn report_progress(&mut self) {
        if self.arriving_since.get_or_insert_with(Instant::now).elapsed() >= PROGRESS_INTERVAL {
            self.arriving_since = Some(Instant::now());
            self.gate.pass(Vec::new());
        }
    }

    async fn update_permit(&mut self) {
        if std::mem::take(&mut self.decoder.has_assembled) {
            self.permit = None;
        }
        if self.permit.is_none() && self.decoder.frames.parts_bytes() > BYTES_WITHOUT_PERMIT_MAX {
            self.permit = Some(self.budget.permit().await);
        }
    }

    fn check_idle(&mut self) -> io::Result<()> {
        self.decoder.shrink();
        if std::mem::take(&mut self.has_read) {
            return Ok(());
        }
        self.set_traffic(Traffic::Quiet)
    }

    fn set_traffic(&mut self, traffic: Traffic) -> io::Result<()> {
        if self.traffic != traffic {
            socket::set_keepalive(&self.stream, traffic)?;
            self.traffic = traffic;
        }
        Ok(())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.budget.count_buffer(&mut self.counted_bytes, 0);
    }
}

impl Decoder {
    fn buffer_bytes(&self) -> usize {
        (BUFFER_READS * self.read_bytes_max).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX)
    }

    fn memory_bytes(&self) -> usize {
        self.buffer.capacity().max(self.buffer_bytes()) + self.frames.parts_bytes()
    }

    fn spare_bytes(&self) -> usize {
        self.buffer.capacity() - self.buffer.len()
    }

    /// Makes space for a read, or for the whole rest of a frame that has begun.
    fn reserve(&mut self) {
        let needed = if self.buffer.is_empty() {
            self.buffer_bytes() / BUFFER_READS
        } else {
            self.frames.missing_bytes(&self.buffer)
        };
        if self.spare_bytes() < needed {
            // The margin gets the next header. So only a few bytes of a long frame are moved.
            let margin = BUFFER_BYTES_MIN / 2;
            self.buffer.reserve(self.buffer_bytes().max(needed + margin));
        }
    }

    fn shrink(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
        self.messages.shrink_to_fit();
        self.read_bytes_max = 0;
    }

    fn decode(&mut self) -> Result<(), FrameError> {
        loop {
            let parts_bytes = self.frames.parts_bytes();
            if !self.frames.next(&mut self.buffer, &mut self.messages)? {
                return Ok(());
            }
            self.frame_count += 1;
            self.has_assembled |= self.frames.parts_bytes() < parts_bytes;
        }
    }

    /// Decodes TLS records. The result is that of [`Receiver::read`].
    fn decrypt(
        &mut self,
        decryption: &mut ServerConnection,
        mut records: &[u8],
    ) -> Result<Option<usize>, ReceiveError> {
        let mut bytes = 0;
        while decryption.read_tls(&mut records)? > 0 {
            decryption.process_new_packets().map_err(io::Error::other)?;
            let mut reader = decryption.reader();
            while let Ok(plain @ [_, ..]) = reader.fill_buf() {
                self.reserve();
                let count = plain.len().min(self.spare_bytes());
                self.buffer.extend_from_slice(&plain[..count]);
                reader.consume(count);
                self.decode()?;
                bytes += count;
            }
            if records.is_empty() {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}
