//! Replaces values in the text of a document, from its end to its start. So the positions of the
//! earlier ones stay valid, and each byte between them is copied once.

use bytes::Bytes;
use flotilla_json::text::value_end;
use std::ops::Range;

/// So much may a text grow before its buffer does.
const SPARE_BYTES: usize = 64;

pub(super) struct Rewrite<'a> {
    /// The start of the old text, which is not copied yet.
    rest: &'a [u8],
    /// From `start` on, it has the new text that follows `rest`.
    buffer: Vec<u8>,
    start: usize,
}

impl<'a> Rewrite<'a> {
    pub(super) fn new(text: &'a [u8]) -> Rewrite<'a> {
        let start = text.len() + SPARE_BYTES;
        Rewrite { rest: text, buffer: vec![0; start], start }
    }

    pub(super) fn done_bytes(&self) -> usize {
        self.buffer.len() - self.start
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The present text of a value of the old text. It must not begin after the previous one.
    pub(super) fn go_to(&mut self, value: Range<usize>) -> &[u8] {
        let is_unchanged = value.end <= self.rest.len();
        let (rest, passed) = self.rest.split_at(value.start);
        self.rest = rest;
        self.replace(0, passed);
        let done = &self.buffer[self.start..];
        &done[..if is_unchanged { value.len() } else { value_end(done, 0) }]
    }

    /// Replaces that value.
    pub(super) fn replace(&mut self, old_bytes: usize, new: &[u8]) {
        self.start += old_bytes;
        if let Some(lacking) = (self.rest.len() + new.len()).checked_sub(self.start + 1) {
            let added = lacking + 1 + self.buffer.len() / 16;
            self.buffer.reserve_exact(added);
            self.buffer.splice(..0, std::iter::repeat_n(0, added));
            self.start += added;
        }
        self.start -= new.len();
        self.buffer[self.start..][..new.len()].copy_from_slice(new);
    }

    pub(super) fn finish(mut self) -> Bytes {
        self.go_to(0..0);
        // A short slice would keep the whole buffer in memory, and count only as its own length.
        if self.start > SPARE_BYTES + self.buffer.len() / 8 {
            return Bytes::copy_from_slice(&self.buffer[self.start..]);
        }
        Bytes::from(self.buffer).slice(self.start..)
    }
}
