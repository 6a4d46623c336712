//! The buffer into which a connection reads its commands.
//!
//! It grows while reads fill it and the node has memory for connections. A connection that waits
//! for its client keeps only the smallest buffer.

use flotilla_types::{Permit, Pool};
use std::io;
use std::pin::pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt};

const BYTES_MIN: usize = 2 << 10;
const BYTES_MAX: usize = 64 << 10;
/// Short arguments need about this many times their bytes once they are read.
const PARSED_FACTOR: usize = 6;

pub(super) struct Input<'a> {
    bytes: Vec<u8>,
    /// The size for the next read.
    desired_bytes: usize,
    /// For a buffer above the minimum, and for its commands.
    space: Option<Permit>,
    budget: &'a Pool,
}

impl<'a> Input<'a> {
    pub(super) fn new(budget: &'a Pool) -> Input<'a> {
        Input { bytes: Vec::new(), desired_bytes: BYTES_MIN, space: None, budget }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Replaces the content with bytes that were received earlier.
    pub(super) fn set(&mut self, bytes: Vec<u8>) {
        self.bytes = bytes;
        self.count();
    }

    /// Replaces the content with the next bytes from the socket, and returns their number.
    pub(super) fn poll_read(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        self.space = None;
        let may_grow = self.desired_bytes > BYTES_MIN
            && self.budget.has_space((PARSED_FACTOR + 1) * self.desired_bytes);
        let capacity = if may_grow { self.desired_bytes } else { BYTES_MIN };
        if self.bytes.capacity() != capacity {
            self.bytes = Vec::with_capacity(capacity);
        }
        self.bytes.clear();
        let read = pin!(socket.read_buf(&mut self.bytes)).poll(cx);
        if read.is_ready() {
            self.read_rest(socket, cx);
            // One short read, such as the end of a large value, only halves the size.
            let desired = (2 * self.bytes.len()).max(self.desired_bytes / 2);
            self.desired_bytes = desired.next_power_of_two().clamp(BYTES_MIN, BYTES_MAX);
            self.count();
        } else if may_grow {
            self.bytes = Vec::new();
        }
        read.map_ok(|_| self.bytes.len())
    }

    /// Commands that have arrived together should run together.
    fn read_rest(&mut self, socket: &mut (impl AsyncRead + Unpin), cx: &mut Context<'_>) {
        while let length = self.bytes.len()
            && length == self.bytes.capacity()
            && length < BYTES_MAX
            && self.budget.has_space((PARSED_FACTOR + 1) * 2 * length)
        {
            self.bytes.reserve_exact(length);
            // After an error, the next read fails too, or finds the end.
            let _ = pin!(socket.read_buf(&mut self.bytes)).poll(cx);
        }
    }

    fn count(&mut self) {
        if self.bytes.capacity() > BYTES_MIN {
            let bytes = self.bytes.capacity() + PARSED_FACTOR * self.bytes.len();
            self.space = Some(self.budget.charge(bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    fn read_often(input: &mut Input<'_>, socket: &mut (impl AsyncRead + Unpin)) -> usize {
        for _ in 0..10 {
            let _ = input.poll_read(socket, &mut Context::from_waker(Waker::noop()));
        }
        input.bytes.capacity()
    }

    #[test]
    fn buffer_grows_only_with_memory_that_no_busy_connection_uses() {
        let budget = Pool::new((PARSED_FACTOR + 1) * BYTES_MAX);
        let mut first = Input::new(&budget);
        let mut second = Input::new(&budget);
        let mut busy = tokio::io::repeat(0);
        let (mut idle, _client) = tokio::io::duplex(1);
        assert_eq!(read_often(&mut first, &mut busy), BYTES_MAX);
        assert_eq!(read_often(&mut second, &mut busy), BYTES_MIN);
        assert_eq!((read_often(&mut first, &mut idle), budget.used()), (0, 0));
        assert_eq!(read_often(&mut second, &mut busy), BYTES_MAX);
    }
}
