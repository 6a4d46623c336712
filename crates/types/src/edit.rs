//! Changes that keep a part of what a key has: its deadline, or some of its value.

use crate::{BitField, Patch, Piece, Tag, Timestamp, Ttl};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

/// Values are compared in blocks first, which is many times faster.
const BLOCK_BYTES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Edit {
    /// Sets the value, and keeps the deadline.
    Replace(Bytes),
    /// Adds a floating-point number, given as text. An absent key counts as 0.
    AddFloat(Bytes),
    /// Writes into the value. A gap is filled with zeros.
    Splice {
        /// `None` appends.
        offset: Option<u32>,
        bytes: Bytes,
        /// The limit of the node that received the request. Replicas may have other limits, but
        /// must agree.
        value_bytes_max: u32,
    },
    /// Sets or removes the deadline of an existing key. A deadline in the past deletes the key.
    SetDeadline { ttl: Option<Ttl>, rules: Vec<DeadlineRule> },
    /// Sets the type and the value: the first `prefix` bytes of the old value, `middle`, and the
    /// last `suffix` bytes of the old value.
    ///
    /// It ignores expiry, so that new pages always get their head: it builds on an expired row, and
    /// writes the row even if the deadline has passed. If the old value is too short, its condition
    /// counts as false.
    Store { tag: Tag, prefix: u32, middle: Bytes, suffix: u32, lifetime: Lifetime },
    /// Deletes a head without a garbage marker, because another key takes over its pages.
    Detach,
    /// Changes no row, but counts as a write for `Expected::AbsentSince`. It stands for a key that
    /// one commit has created and removed.
    Touch,
    /// Like `Store`, with several ranges. If it keeps the value, watches see a new deadline.
    Patch { tag: Tag, patch: Patch, lifetime: Lifetime },
    /// Patches a string, and keeps its deadline. If its transaction has written that string before,
    /// it costs only its own bytes: both share one buffer and one write of the rows.
    Amend(Patch),
    /// Like `Store`, with several changes that may move the bytes between them.
    Pieces { tag: Tag, pieces: Vec<Piece>, lifetime: Lifetime },
    /// Changes integers within a string, and keeps its deadline. If the string would stay the same,
    /// its condition counts as false.
    Bits {
        fields: Vec<BitField>,
        /// As in `Splice`.
        value_bytes_max: u32,
    },
}

/// The effect of [`Edit::Store`] on the deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Lifetime {
    /// Also keeps a deadline that has passed, so it is wrong for a key that was read as absent.
    Keep,
    Clear,
    Set(Ttl),
}

/// When a deadline may change. No deadline counts as an infinite one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum DeadlineRule {
    IfUnset,
    IfSet,
    IfLater,
    IfEarlier,
}

impl Edit {
    /// The shortest [`Edit::Store`] that turns `old` into `new`.
    pub fn store(tag: Tag, old: &[u8], new: &Bytes, lifetime: Lifetime) -> Edit {
        let prefix = common_prefix(old, new);
        let suffix = common_suffix(&old[prefix..], &new[prefix..]);
        let middle = new.slice(prefix..new.len() - suffix);
        Edit::Store { tag, prefix: prefix as u32, middle, suffix: suffix as u32, lifetime }
    }

    /// Of an edit that stores a value of any type.
    pub fn lifetime(&self) -> Option<Lifetime> {
        match self {
            Edit::Store { lifetime, .. }
            | Edit::Patch { lifetime, .. }
            | Edit::Pieces { lifetime, .. } => Some(*lifetime),
            _ => None,
        }
    }

    /// The bytes that it may add to a value. A store counts its whole new value.
    pub fn data_bytes(&self) -> usize {
        match self {
            Edit::Replace(bytes) | Edit::AddFloat(bytes) => bytes.len(),
            Edit::Splice { offset, bytes, .. } => offset.unwrap_or(0) as usize + bytes.len(),
            Edit::Store { prefix, middle, suffix, .. } => {
                *prefix as usize + middle.len() + *suffix as usize
            }
            Edit::Patch { patch, .. } => patch.length as usize,
            Edit::Amend(patch) => patch.written_bytes(),
            Edit::Pieces { pieces, .. } => pieces.iter().map(Piece::bytes).sum(),
            Edit::Bits { fields, .. } => BitField::length_for(fields),
            Edit::SetDeadline { .. } | Edit::Detach | Edit::Touch => 0,
        }
    }
}

pub(crate) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_chunks::<BLOCK_BYTES>().0.iter().zip(b.as_chunks::<BLOCK_BYTES>().0);
    let same = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    same + a[same..].iter().zip(&b[same..]).take_while(|(a, b)| a == b).count()
}

pub(crate) fn common_suffix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_rchunks::<BLOCK_BYTES>().1.iter().rev();
    let blocks = blocks.zip(b.as_rchunks::<BLOCK_BYTES>().1.iter().rev());
    let same = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
    let bytes = a[..a.len() - same].iter().rev().zip(b[..b.len() - same].iter().rev());
    same + bytes.take_while(|(a, b)| a == b).count()
}

impl DeadlineRule {
    pub fn allows(self, old: Option<Timestamp>, new: Option<Timestamp>) -> bool {
        let never = Timestamp(u64::MAX);
        match self {
            DeadlineRule::IfUnset => old.is_none(),
            DeadlineRule::IfSet => old.is_some(),
            DeadlineRule::IfLater => new.unwrap_or(never) > old.unwrap_or(never),
            DeadlineRule::IfEarlier => new.unwrap_or(never) < old.unwrap_or(never),
        }
    }
}

/// Accepts only the text that an increment writes: no `+`, blanks or leading zeros.
#[inline]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        // Most numbers are too short to overflow.
        [b'0'] | [b'1'..=b'9', ..] if text.len() < 19 => {
            text.iter().try_fold(0, |number, digit| {
                digit.is_ascii_digit().then(|| 10 * number + i64::from(digit - b'0'))
            })
        }
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if text.len() <= 20 => {
            std::str::from_utf8(text).ok()?.parse().ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::parse_integer;

    #[test]
    fn only_canonical_integers_are_accepted() {
        for integer in [0, 7, -7, 10, i64::MAX, i64::MIN] {
            assert_eq!(parse_integer(integer.to_string().as_bytes()), Some(integer));
        }
        for text in [
            "",
            "-",
            "-0",
            "00",
            "007",
            "+7",
            " 7",
            "7 ",
            "1.0",
            "1e3",
            "-+7",
            "9223372036854775808",
            "seven",
            "٧",
        ] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }
}
