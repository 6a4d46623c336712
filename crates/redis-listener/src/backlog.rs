//! Commands that were received, but wait until their client reads earlier replies.

use flotilla_listener::client_socket::ClientSocket;
use flotilla_types::{Permit, Pool};
use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncReadExt;

const CHUNK_BYTES: usize = 64 << 10;

pub(super) struct Backlog<'a> {
    /// All but the last one are full.
    chunks: VecDeque<(Vec<u8>, Permit)>,
    /// The client has closed its side.
    has_ended: bool,
    budget: &'a Pool,
}

impl<'a> Backlog<'a> {
    pub(super) fn new(budget: &'a Pool) -> Backlog<'a> {
        Backlog { chunks: VecDeque::new(), has_ended: false, budget }
    }

    pub(super) fn bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
    }

    pub(super) fn received_bytes(&self) -> usize {
        self.chunks.back().map_or(0, |(last, _)| self.bytes() - CHUNK_BYTES + last.len())
    }

    /// Each connection may have one chunk, whatever the others use.
    pub(super) fn is_full(&self) -> bool {
        let needs_chunk = self.chunks.back().is_some_and(|(last, _)| last.len() >= CHUNK_BYTES);
        needs_chunk && !self.budget.has_space(CHUNK_BYTES)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        self.chunks.pop_front().map(|(chunk, _)| chunk).filter(|chunk| !chunk.is_empty())
    }

    pub(super) fn clear(&mut self) {
        self.chunks.clear();
    }

    /// Reads once, and returns the number of bytes. After the end of the input, it stays pending.
    pub(super) fn poll_receive(
        &mut self,
        socket: &mut ClientSocket,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.has_ended {
            return Poll::Pending;
        }
        let count = match self.chunks.back_mut() {
            Some((last, _)) if last.len() < CHUNK_BYTES => {
                ready!(pin!(socket.read_buf(last)).poll(cx))?
            }
            _ => {
                // Most blocked clients send nothing, and need no chunk.
                let mut start = [0; 256];
                let count = ready!(pin!(socket.read(&mut start)).poll(cx))?;
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                chunk.extend_from_slice(&start[..count]);
                self.chunks.push_back((chunk, self.budget.charge(CHUNK_BYTES)));
                count
            }
        };
        self.has_ended = count == 0;
        Poll::Ready(Ok(count))
    }
}
