//! How many rows one page reads.
//!
//! A split passes all rows of a shard up to three times, in the order of their keys. Clients can
//! create keys ahead of it, so with a fixed size of its pages it might never reach the end. Each
//! page therefore also passes twice the rows that were created since the page before it.

use flotilla_types::{INLINE_VALUE_BYTES_MAX, Key};
use std::cell::Cell;

/// Reading a row costs as much as this many bytes, besides its key and its value.
pub(super) const ROW_BYTES: usize = 64;
/// Limits the time of a page that follows a long break.
const LEAD_BYTES_MAX: usize = 32 << 20;

/// The bytes that a page may still read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    bytes: usize,
    /// Only for the rows that it skips, so that its reply does not grow.
    lead_bytes: usize,
}

impl Budget {
    pub(super) fn of(bytes: usize) -> Budget {
        Budget { bytes, lead_bytes: 0 }
    }

    pub(super) fn with_lead(self, lead_bytes: usize) -> Budget {
        Budget { lead_bytes, ..self }
    }

    pub(super) fn note_visited(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub(super) fn note_skipped(&mut self, bytes: usize) {
        match self.lead_bytes.checked_sub(bytes) {
            Some(rest) => self.lead_bytes = rest,
            None => self.note_visited(bytes),
        }
    }

    pub(super) fn is_used(&self) -> bool {
        self.bytes == 0
    }
}

/// The size of the rows that a replica has created since the last page of a split or merge. It is
/// not replicated, and changes only where a page ends.
#[derive(Debug, Default)]
pub(crate) struct NewRows(Cell<usize>);

impl NewRows {
    pub(crate) fn note(&self, key: &Key, value_bytes: usize) {
        let bytes = ROW_BYTES + key.as_bytes().len() + value_bytes.min(INLINE_VALUE_BYTES_MAX);
        self.0.update(|sum| sum.saturating_add(bytes));
    }

    /// The additional bytes of the page that begins after this key. The first page has none.
    pub(super) fn take_lead(&self, after: Option<&Key>) -> usize {
        let lead_bytes = self.0.take().saturating_mul(2).min(LEAD_BYTES_MAX);
        if after.is_some() { lead_bytes } else { 0 }
    }
}
