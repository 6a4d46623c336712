//! Finds the end of a TLS stream while the requests before it still run.
//!
//! TLS ends with an alert, after which a client may keep TCP open until it gets the same alert.
//! Only decrypting shows that alert, so the input before it waits here instead of in the kernel.

use flotilla_types::{Permit, Pool};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// About what a kernel's buffer holds before the end of a stream without TLS.
const BYTES_MAX: usize = 256 << 10;
/// It reads so much at a time. The first piece needs no permit.
const PIECE_BYTES: usize = 512;

pub(crate) struct ReadAhead {
    bytes: VecDeque<u8>,
    /// For the capacity beyond [`PIECE_BYTES`].
    permit: Permit,
    has_ended: bool,
    error: Option<io::Error>,
}

impl ReadAhead {
    pub(crate) fn new(pool: &Pool) -> ReadAhead {
        ReadAhead { bytes: VecDeque::new(), permit: pool.charge(0), has_ended: false, error: None }
    }

    pub(crate) fn has_bytes(&self) -> bool {
        !self.bytes.is_empty()
    }

    /// Reads all that has arrived and fits. Returns whether the stream has ended.
    pub(crate) fn fill(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> bool {
        let mut piece = [0; PIECE_BYTES];
        while !self.has_ended && self.make_room() {
            let mut piece = ReadBuf::new(&mut piece);
            let Poll::Ready(result) = Pin::new(&mut *stream).poll_read(cx, &mut piece) else {
                break;
            };
            self.bytes.extend(piece.filled());
            self.has_ended = piece.filled().is_empty();
            self.error = result.err();
        }
        self.has_ended
    }

    /// Returns whether one more piece fits. Most clients send nothing, and need no buffer.
    fn make_room(&mut self) -> bool {
        let needed = self.bytes.len() + PIECE_BYTES;
        if needed <= self.bytes.capacity().max(PIECE_BYTES) {
            return true;
        }
        let capacity = needed.next_power_of_two();
        let fits = capacity <= BYTES_MAX && self.permit.resize(capacity - PIECE_BYTES);
        if fits {
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        fits
    }

    /// Passes on what was read ahead. `None` if the next bytes are in the stream.
    #[inline]
    pub(crate) fn take(&mut self, buffer: &mut ReadBuf<'_>) -> Option<io::Result<()>> {
        if self.bytes.is_empty() {
            return self.error.take().map(Err);
        }
        let space = buffer.initialize_unfilled_to(buffer.remaining().min(self.bytes.len()));
        let count = space.len();
        self.bytes.read_exact(space).expect("it has that many bytes");
        buffer.advance(count);
        if self.bytes.is_empty() {
            self.bytes = VecDeque::new();
            self.permit.resize(0);
        }
        Some(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::SMALL_BYTES_MAX;
    use std::assert_matches;
    use std::task::Waker;

    #[test]
    fn finds_the_end_within_its_bounds_and_changes_no_byte() {
        let cx = &mut Context::from_waker(Waker::noop());
        for (length, pool_bytes, has_ended) in [
            (0, 0, true),
            (100_000, 0, false),
            (100_000, 1 << 20, true),
            (BYTES_MAX - PIECE_BYTES, 1 << 20, true),
            (BYTES_MAX + 1, 1 << 20, false),
        ] {
            let sent = Vec::from_iter((0..length).map(|at| (at % 251) as u8));
            let mut stream = &sent[..];
            let pool = Pool::new(pool_bytes);
            let _of_others = pool.charge(1);
            let mut ahead = ReadAhead::new(&pool);
            assert_eq!(ahead.fill(&mut stream, cx), has_ended, "{length} bytes");
            assert!(pool.used() <= pool_bytes.clamp(SMALL_BYTES_MAX, BYTES_MAX));

            let mut received = Vec::new();
            while ahead.has_bytes() {
                let mut space = [0; 3_000];
                let mut buffer = ReadBuf::new(&mut space);
                assert_matches!(ahead.take(&mut buffer), Some(Ok(())));
                received.extend(buffer.filled());
                ahead.fill(&mut stream, cx);
            }
            assert_eq!((received, pool.used()), (sent, 1));
        }
    }
}
