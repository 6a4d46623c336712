//! The socket of a connection with its unsent replies.
//!
//! Many clients send a whole pipeline before they read. If the listener waited for them to read, both would block. So it continues
//! to read while replies wait, up to a limit.

use super::{Activity, RedisServer, Wait};
use crate::tls::Socket;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncReadExt, AsyncWrite};

/// With more unsent bytes, no commands are read. The smaller limit applies if memory for replies is short.
const UNSENT_BYTES_MAX: usize = 64 << 20;
const CROWDED_UNSENT_BYTES_MAX: usize = 0;
/// Unsent replies are joined into pieces of at least this size, which count towards the shared limit.
const PIECE_BYTES: usize = 16 << 10;

pub(super) struct Stream<'a> {
    pub(super) socket: Socket,
    /// Replies after those in `pieces`.
    pub(super) replies: Vec<u8>,
    pieces: VecDeque<Bytes>,
    piece_bytes: usize,
    server: &'a RedisServer,
    activity: &'a Activity,
}

impl<'a> Stream<'a> {
    pub(super) fn new(
        socket: Socket,
        server: &'a RedisServer,
        activity: &'a Activity,
    ) -> Stream<'a> {
        Stream {
            socket,
            replies: Vec::new(),
            pieces: VecDeque::new(),
            piece_bytes: 0,
            server,
            activity,
        }
    }

    /// Sends replies until there is more input. Returns 0 at its end, or if the server shuts down.
    pub(super) async fn read(&mut self, input: &mut Vec<u8>, wait: Wait) -> io::Result<usize> {
        poll_fn(|cx| {
            let is_flushed = self.poll_flush(cx)?.is_ready();
            let read = if self.server.is_draining.get() {
                Poll::Ready(Ok(0))
            } else if self.is_full() {
                Poll::Pending
            } else {
                pin!(self.socket.read_buf(input)).poll(cx)
            };
            self.note(if is_flushed { wait } else { Wait::ClientToRead }, read)
        })
        .await
    }

    /// Call this after adding replies. Waits while too many are unsent.
    pub(super) async fn make_room(&mut self) -> io::Result<()> {
        if self.replies.len() < PIECE_BYTES {
            return Ok(());
        }
        self.piece_bytes += self.replies.len();
        self.replies.shrink_to_fit();
        self.pieces.push_back(
            self.server
                .unread
                .add(std::mem::take(&mut self.replies).into())
                .ok_or(io::ErrorKind::OutOfMemory)?,
        );
        poll_fn(|cx| {
            let _ = self.poll_flush(cx)?;
            self.note(
                Wait::ClientToRead,
                if self.is_full() { Poll::Pending } else { Poll::Ready(Ok(())) },
            )
        })
        .await
    }

    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| {
            let flushed = self.poll_flush(cx);
            self.note(Wait::ClientToRead, flushed)
        })
        .await
    }

    fn is_full(&self) -> bool {
        self.piece_bytes
            > if self.server.unread.is_crowded() {
                CROWDED_UNSENT_BYTES_MAX
            } else {
                UNSENT_BYTES_MAX
            }
    }

    /// Only progress of the socket wakes the task, so each call restarts the time.
    fn note<T>(&self, wait: Wait, poll: Poll<T>) -> Poll<T> {
        self.activity
            .set((if poll.is_ready() { Wait::Node } else { wait }, self.server.sweeps.get()));
        poll
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let next = self.pieces.front().map_or(&self.replies[..], |piece| piece);
            if next.is_empty() {
                return Pin::new(&mut self.socket).poll_flush(cx);
            }
            match (
                ready!(Pin::new(&mut self.socket).poll_write(cx, next))?,
                self.pieces.front_mut(),
            ) {
                (0, _) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                (written, Some(piece)) => {
                    piece.advance(written);
                    self.piece_bytes -= written;
                    self.pieces.pop_front_if(|piece| piece.is_empty());
                }
                (written, None) => _ = self.replies.drain(..written),
            }
        }
    }
}
