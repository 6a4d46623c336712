//! Key ranges of scans.

use crate::key::{INTERNAL_PREFIX_BYTES, KEY_BYTES_MAX, Slot, crc16_slot, hash_tag};
use crate::{Key, Purpose, Space, wire};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::io;

/// All keys from `start` (inclusive) to `end` (exclusive) in byte order. Without `end`: all later
/// keys of the space.
///
/// `start` may be one byte longer than the longest key: the first position after that key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    pub space: Space,
    /// Empty: from the first key.
    pub start: Bytes,
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// The longest bound that a range can need.
    pub const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

    /// All keys of database 0 that start with `prefix`.
    pub fn of_prefix(prefix: &[u8]) -> KeyRange {
        KeyRange {
            space: Space::DEFAULT,
            start: Bytes::copy_from_slice(prefix),
            end: behind_prefix(prefix),
        }
    }

    /// All keys of a space.
    pub fn all(space: Space) -> KeyRange {
        KeyRange::default().in_space(space)
    }

    /// All internal keys with this purpose.
    pub fn of_purpose(purpose: Purpose) -> KeyRange {
        KeyRange::of_prefix(&[purpose as u8]).in_space(Space::INTERNAL)
    }

    /// The same bounds in another space.
    #[must_use]
    pub fn in_space(self, space: Space) -> KeyRange {
        KeyRange { space, ..self }
    }

    /// Whether no key can be in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub fn has_key(&self, key: &Key) -> bool {
        self.space == key.space() && self.contains(key.as_bytes())
    }

    /// Compares only the bounds. [`KeyRange::has_key`] also compares the space.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Whether all keys of `other` are in this range.
    pub fn covers(&self, other: &KeyRange) -> bool {
        let ends_within = match (&self.end, &other.end) {
            (None, _) => true,
            (Some(own), Some(end)) => end <= own,
            (Some(_), None) => false,
        };
        self.space == other.space && self.start <= other.start && ends_within
    }

    /// The part of the range within the bounds of `other`.
    #[must_use]
    pub fn intersection(&self, other: &KeyRange) -> KeyRange {
        let end = match (&self.end, &other.end) {
            (Some(a), Some(b)) => Some(a.min(b).clone()),
            (a, b) => a.clone().or_else(|| b.clone()),
        };
        KeyRange { space: self.space, start: self.start.clone().max(other.start.clone()), end }
    }

    /// The part of the range after `key`.
    #[must_use]
    pub fn behind(&self, key: &[u8]) -> KeyRange {
        let start = [key, &[0]].concat().into();
        KeyRange { space: self.space, start, end: self.end.clone() }
    }

    /// The part of the range before `key`.
    #[must_use]
    pub fn before(&self, key: &[u8]) -> KeyRange {
        KeyRange {
            space: self.space,
            start: self.start.clone(),
            end: Some(Bytes::copy_from_slice(key)),
        }
    }

    /// The slot of all keys in the range, if their common prefix determines it, as a hash tag does.
    pub fn slot(&self) -> Option<Slot> {
        if self.space.is_internal() {
            let prefix = self.start.get(..INTERNAL_PREFIX_BYTES)?;
            let whole = KeyRange::of_prefix(prefix).in_space(self.space);
            return whole.covers(self).then(|| Slot::in_space(self.space, prefix));
        }
        let tag = hash_tag(&self.start)?;
        let whole = KeyRange::of_prefix(&self.start[..tag.end + 1]).in_space(self.space);
        whole.covers(self).then(|| crc16_slot(&self.start[tag]))
    }
}

impl BorshSerialize for KeyRange {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        wire::write_in_space(self.space.number(), &self.start, writer)?;
        self.end.serialize(writer)
    }
}

impl BorshDeserialize for KeyRange {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<KeyRange> {
        let (space, start) = wire::read_in_space(reader)?;
        let space = Space::decode(space).map_err(io::Error::other)?;
        Ok(KeyRange { space, start, end: Option::deserialize_reader(reader)? })
    }
}

/// The first key after all keys that start with `prefix`; `None` if there is none.
fn behind_prefix(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|&byte| byte != 0xFF)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(start: &str, end: Option<&str>) -> KeyRange {
        KeyRange {
            space: Space::DEFAULT,
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: end.map(|end| Bytes::copy_from_slice(end.as_bytes())),
        }
    }

    #[test]
    fn a_prefix_is_a_range() {
        assert_eq!(KeyRange::of_prefix(b"ab"), range("ab", Some("ac")));
        assert_eq!(KeyRange::of_prefix(b""), range("", None));
        assert_eq!(KeyRange::of_prefix(b"a\xFF\xFF").end.as_deref(), Some(&b"b"[..]));
        assert_eq!(KeyRange::of_prefix(b"\xFF").end, None);
    }

    #[test]
    fn a_whole_hash_tag_names_one_slot() {
        let slot = |key: &str| Key::new(key.to_owned()).expect("a key").slot();
        assert_eq!(KeyRange::of_prefix(b"{user1}").slot(), Some(slot("{user1}x")));
        assert_eq!(KeyRange::of_prefix(b"a{user1}.b").slot(), Some(slot("user1")));
        assert_eq!(
            KeyRange::of_prefix(b"a{user1}.b").behind(b"a{user1}.bc").slot(),
            Some(slot("user1")),
            "also from the middle on"
        );
        assert_eq!(range("{t}a", Some("{t}c")).slot(), Some(slot("t")));
        assert_eq!(range("{t}a", Some("{u")).slot(), None, "the range goes beyond the tag");
        assert_eq!(range("{t}a", None).slot(), None);
        for prefix in ["", "a", "{user1", "{}", "{}{a}"] {
            assert_eq!(KeyRange::of_prefix(prefix.as_bytes()).slot(), None, "{prefix}");
        }
    }

    proptest! {
        #[test]
        fn ranges_hold_what_they_say(
            prefix in prop::collection::vec(250u8..=255, 0..3),
            key in prop::collection::vec(250u8..=255, 1..4),
        ) {
            prop_assert_eq!(KeyRange::of_prefix(&prefix).contains(&key), key.starts_with(&prefix));
            let whole = KeyRange::of_prefix(&prefix);
            prop_assert!(!whole.behind(&key).contains(&key) && !whole.before(&key).contains(&key));
        }

        #[test]
        fn one_slot_is_the_slot_of_every_key(
            start in "[{}ab]{0,6}",
            end in "[{}ab]{0,6}",
            key in "[{}ab]{1,8}",
        ) {
            let range = range(&start, Some(&end));
            let key = Key::new(key).expect("a key");
            if let Some(slot) = range.slot() && range.contains(key.as_bytes()) {
                prop_assert_eq!(key.slot(), slot);
            }
        }
    }
}
