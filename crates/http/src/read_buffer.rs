//! Limits the memory of hyper's read buffer.
//!
//! The buffer grows when a read fills it, or when a request head does not fit. The connection then
//! keeps it. So a connection reads in small steps until it has reserved the memory for a large one.

use flotilla_types::{Permit, Pool};

/// Enough for the longest key, percent-encoded, and many headers.
pub(super) const HEAD_BYTES_MAX: usize = 80 << 10;
/// The buffer has space for a whole head.
pub(super) const BUFFER_BYTES_MAX: usize = 96 << 10;
/// Just below the initial size of the buffer.
const SMALL_READ_BYTES: usize = (8 << 10) - 1;
/// Larger reads save few system calls.
const LARGE_READ_BYTES: usize = 32 << 10;
/// A longer head needs a large buffer. The longest key fits.
const SMALL_HEAD_BYTES_MAX: usize = 16 << 10;

pub(super) struct ReadBuffer {
    budget: Pool,
    large: Option<Permit>,
}

impl ReadBuffer {
    pub(super) fn new(budget: Pool) -> ReadBuffer {
        ReadBuffer { budget, large: None }
    }

    pub(super) fn read_bytes_max(&self) -> usize {
        if self.large.is_some() { LARGE_READ_BYTES } else { SMALL_READ_BYTES }
    }

    /// Large reads are only faster, so they leave half of the memory to other uses.
    pub(super) fn note_read(&mut self, bytes: usize) {
        if bytes >= SMALL_READ_BYTES && !self.budget.is_crowded() {
            self.grow();
        }
    }

    /// Whether an incomplete head of this length may become longer.
    pub(super) fn may_extend_head(&mut self, bytes: usize) -> bool {
        bytes < SMALL_HEAD_BYTES_MAX || self.grow()
    }

    fn grow(&mut self) -> bool {
        if self.large.is_none() {
            self.large = self.budget.reserve(BUFFER_BYTES_MAX);
        }
        self.large.is_some()
    }
}
