//! A response whose large values are encoded only while the client reads it.
//!
//! JSON needs up to six bytes for one byte of a value. [`Pieces`] keeps the values as they are, so
//! its memory does not depend on their content.

use super::json::{escaped_length, write_bytes_field, write_escaped};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use std::collections::VecDeque;

/// Bytes of a value that are encoded at once. A multiple of 3, so that base64 needs no padding.
const PIECE_BYTES: usize = 48 << 10;
/// In a longer text, small values are deferred too.
const TEXT_BYTES_MAX: usize = 2 << 20;

/// Write the response, then iterate over its pieces. Most responses have only one.
#[derive(Debug, Default)]
pub struct Pieces {
    /// Everything except the deferred values.
    text: Vec<u8>,
    /// The part of `text` that earlier pieces contained.
    taken: usize,
    deferred: VecDeque<Deferred>,
}

#[derive(Debug)]
struct Deferred {
    /// Its position in the text.
    at: usize,
    rest: Bytes,
    is_utf8: bool,
}

impl Pieces {
    /// The buffer to which the caller appends anything but values.
    pub fn text(&mut self) -> &mut Vec<u8> {
        &mut self.text
    }

    /// Appends `"value":"..."`, or `"value_b64":"..."` if the bytes are not UTF-8.
    pub(super) fn write_value(&mut self, value: &Bytes) {
        if value.len() <= PIECE_BYTES && self.text.len() < TEXT_BYTES_MAX {
            return write_bytes_field(&mut self.text, "value", value);
        }
        let is_utf8 = std::str::from_utf8(value).is_ok();
        self.text.extend_from_slice(if is_utf8 { b"\"value\":\"" } else { b"\"value_b64\":\"" });
        self.deferred.push_back(Deferred { at: self.text.len(), rest: value.clone(), is_utf8 });
        self.text.push(b'"');
    }

    pub fn memory_bytes(&self) -> usize {
        self.text.len() + self.deferred.iter().map(|value| value.rest.len()).sum::<usize>()
    }

    /// The total length of the remaining pieces.
    pub fn encoded_bytes(&self) -> u64 {
        let values: usize = self.deferred.iter().map(Deferred::encoded_bytes).sum();
        (self.text.len() - self.taken + values) as u64
    }

    /// Whether the next piece is the last one.
    pub fn is_at_last(&self) -> bool {
        self.deferred.is_empty()
    }
}

impl Iterator for Pieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if self.is_at_last() {
            let Pieces { text, taken, .. } = std::mem::take(self);
            return (!text.is_empty()).then(|| Bytes::from(text).slice(taken..));
        }
        let mut piece = Vec::new();
        while piece.len() < PIECE_BYTES
            && let Some(value) = self.deferred.front_mut()
        {
            piece.extend_from_slice(&self.text[self.taken..value.at]);
            self.taken = value.at;
            value.encode_part(&mut piece);
            self.deferred.pop_front_if(|value| value.rest.is_empty());
        }
        Some(piece.into())
    }
}

impl Deferred {
    fn encoded_bytes(&self) -> usize {
        if self.is_utf8 { escaped_length(&self.rest) } else { 4 * self.rest.len().div_ceil(3) }
    }

    fn encode_part(&mut self, out: &mut Vec<u8>) {
        let mut end = self.rest.len().min(PIECE_BYTES);
        let continues_character = |byte: &u8| byte & 0xc0 == 0x80;
        while self.is_utf8 && self.rest.get(end).is_some_and(continues_character) {
            end += 1;
        }
        let part = self.rest.split_to(end);
        if self.is_utf8 {
            write_escaped(out, &part);
        } else {
            out.extend_from_slice(BASE64_STANDARD.encode(part).as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_equal_the_whole_encoding() {
        let ascii: Vec<u8> = (0..128).collect();
        let large =
            [ascii.repeat(999), "\u{2028}\u{85}€🚢a".repeat(30_000).into(), vec![255; 100_001]];
        let small = std::iter::repeat_n(vec![0; 10_000], 50).chain([vec![], vec![255]]);
        let mut pieces = Pieces::default();
        let mut whole = Vec::new();
        for value in large.into_iter().chain(small) {
            write_bytes_field(&mut whole, "value", &value);
            pieces.write_value(&value.into());
        }
        assert_eq!(pieces.encoded_bytes(), whole.len() as u64);
        assert!(pieces.flatten().eq(whole));
    }

    #[test]
    fn control_characters_do_not_multiply_the_memory() {
        for length in [1 << 10, 2 << 20] {
            let mut pieces = Pieces::default();
            for _ in 0..(2 << 20) / length {
                pieces.write_value(&vec![0; length].into());
            }
            assert!(pieces.memory_bytes() < 4 << 20);
            assert!(pieces.all(|piece| piece.len() < 3 << 20));
        }
    }
}
