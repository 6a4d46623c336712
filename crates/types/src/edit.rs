//! Changes that keep a part of what a key has: its deadline, or some of its value.

use crate::{Timestamp, Ttl};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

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
    /// The bytes that it may add to a value.
    pub fn data_bytes(&self) -> usize {
        match self {
            Edit::Replace(bytes) | Edit::AddFloat(bytes) => bytes.len(),
            Edit::Splice { offset, bytes, .. } => offset.unwrap_or(0) as usize + bytes.len(),
            Edit::SetDeadline { .. } => 0,
        }
    }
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
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if text.len() <= 20 => {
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
