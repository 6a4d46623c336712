//! Keys, hash slots, versions and the conditions of writes.

use crate::{Purpose, Space, wire};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::fmt;
use std::io;
use std::ops::Range;

pub const KEY_BYTES_MAX: usize = 4096;
/// The default of `--value-bytes-max`.
pub const VALUE_BYTES_DEFAULT_MAX: usize = 8 << 20;
/// The log and the connections between nodes support values up to this size.
pub const VALUE_BYTES_CEILING: usize = 64 << 20;
/// The same number as in Redis Cluster.
pub const SLOT_COUNT: u32 = 16384;
/// Added to the version counter of a recovered shard, because the lost nodes may have used higher
/// versions. At a million writes per second, this is enough for twelve days. 2^53 versions are
/// enough for thousands of recoveries.
pub const VERSION_MARGIN: u64 = 1 << 40;
/// An internal key begins with its purpose and its slot.
pub(crate) const INTERNAL_PREFIX_BYTES: usize = 3;

/// 1 to [`KEY_BYTES_MAX`] arbitrary bytes in a space. Keys are ordered by their space first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    space: Space,
    bytes: Bytes,
}

/// Why bytes are not a valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the key is empty: a key has 1 to {KEY_BYTES_MAX} bytes")]
    Empty,
    #[error("the key has {0} bytes: a key has 1 to {KEY_BYTES_MAX} bytes")]
    TooLong(usize),
}

/// CRC16(key) mod 16384. If the key has a hash tag, only the tag is hashed (Redis Cluster
/// specification, "Hash tags").
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u16);

/// Version of a key, also its ETag. Below 2^53. It increases with every change of the key and is
/// never reused for that key, even after a delete.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct Version(pub u64);

/// The versions that an `If-Match` or `If-None-Match` header lists (RFC 9110, section 13.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// `*`: any version, so the key must exist.
    Any,
    Versions(Vec<Version>),
    /// Any value that is not a string. Only for `if_none_match`: see [`Condition::and_string`].
    NotString,
}

/// A write happens only if its condition is true for the key's current version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// Must list the current version.
    pub if_match: Option<Match>,
    /// Must not list the current version.
    pub if_none_match: Option<Match>,
}

impl Key {
    /// A key of database 0.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Key, KeyError> {
        Key::in_space(Space::DEFAULT, bytes)
    }

    pub fn in_space(space: Space, bytes: impl Into<Bytes>) -> Result<Key, KeyError> {
        let bytes = bytes.into();
        match bytes.len() {
            0 => Err(KeyError::Empty),
            length if length > KEY_BYTES_MAX => Err(KeyError::TooLong(length)),
            _ => Ok(Key { space, bytes }),
        }
    }

    /// `name` is a short id, never the text of a client.
    pub fn internal(purpose: Purpose, slot: Slot, name: &[u8]) -> Key {
        let bytes = [&[purpose as u8][..], &slot.0.to_be_bytes(), name].concat();
        Key::in_space(Space::INTERNAL, bytes).expect("internal names are short")
    }

    /// The name of an internal key with this purpose. `None` for all other keys.
    pub fn internal_name(&self, purpose: Purpose) -> Option<&[u8]> {
        let has_purpose = self.space.is_internal() && self.bytes[0] == purpose as u8;
        if has_purpose { self.bytes.get(INTERNAL_PREFIX_BYTES..) } else { None }
    }

    /// See [`Purpose::Invalid`].
    pub fn is_stand_in(&self) -> bool {
        self.internal_name(Purpose::Invalid).is_some()
    }

    pub fn space(&self) -> Space {
        self.space
    }

    /// Without the space, so the bytes alone do not identify the key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Does not copy.
    pub fn to_bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// A copy with its own memory. A clone would keep a whole entry or request alive.
    #[must_use]
    pub fn unshared(&self) -> Key {
        Key { space: self.space, bytes: Bytes::copy_from_slice(&self.bytes) }
    }

    pub fn slot(&self) -> Slot {
        Slot::in_space(self.space, &self.bytes)
    }
}

impl Slot {
    /// The slot of a key in any database.
    pub fn of(key: &[u8]) -> Slot {
        crc16_slot(hashed_part(key))
    }

    pub fn in_space(space: Space, key: &[u8]) -> Slot {
        match *key {
            [_, high, low, ..] if space.is_internal() => {
                Slot(u16::from_be_bytes([high, low]) % SLOT_COUNT as u16)
            }
            _ => Slot::of(key),
        }
    }
}

impl BorshSerialize for Key {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        wire::write_in_space(self.space.number(), &self.bytes, writer)
    }
}

impl BorshDeserialize for Key {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Key> {
        let (space, bytes) = wire::read_in_space(reader)?;
        let space = Space::decode(space).map_err(io::Error::other)?;
        Key::in_space(space, bytes).map_err(io::Error::other)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.space.is_default() {
            write!(f, "{}:", self.space)?;
        }
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.bytes.escape_ascii())
    }
}

impl Version {
    /// Writes 7 bytes. A [`crate::Tag`] follows in place of the highest byte, which is always 0.
    pub fn write_short<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        writer.write_all(&self.0.to_le_bytes()[..7])
    }

    pub fn read_short<R: io::Read>(reader: &mut R) -> io::Result<Version> {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes[..7])?;
        Ok(Version(u64::from_le_bytes(bytes)))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Match {
    fn matches(&self, present: Option<Version>) -> bool {
        match (self, present) {
            (_, None) | (Match::NotString, _) => false,
            (Match::Any, Some(_)) => true,
            (Match::Versions(versions), Some(present)) => versions.contains(&present),
        }
    }
}

impl Condition {
    /// No condition.
    pub const ALWAYS: Condition = Condition { if_match: None, if_none_match: None };

    pub const IF_PRESENT: Condition = Condition { if_match: Some(Match::Any), if_none_match: None };
    pub const IF_ABSENT: Condition = Condition { if_match: None, if_none_match: Some(Match::Any) };

    /// Also refuses the write if the key is not a string.
    ///
    /// An `if_none_match` is kept: [`Condition::IF_ABSENT`] already excludes such keys.
    #[must_use]
    pub fn and_string(self) -> Condition {
        Condition { if_none_match: self.if_none_match.or(Some(Match::NotString)), ..self }
    }

    pub fn requires_string(&self) -> bool {
        matches!(self.if_none_match, Some(Match::NotString))
    }

    pub fn is_always(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// Whether the condition is true for a key with version `present` (`None`: the key is absent).
    pub fn holds(&self, present: Option<Version>) -> bool {
        self.if_match.as_ref().is_none_or(|m| m.matches(present))
            && !self.if_none_match.as_ref().is_some_and(|m| m.matches(present))
    }
}

/// The part of the key that determines its slot: the content of the first `{...}` unless empty,
/// else the whole key.
fn hashed_part(key: &[u8]) -> &[u8] {
    hash_tag(key).map_or(key, |tag| &key[tag])
}

/// The position of the hash tag, without braces, that all keys with this prefix share. `None` if
/// they do not share one.
pub(crate) fn hash_tag(prefix: &[u8]) -> Option<Range<usize>> {
    let first = memchr::memchr(b'{', prefix)? + 1;
    let length = prefix[first..].iter().position(|&b| b == b'}').filter(|length| *length > 0)?;
    Some(first..first + length)
}

/// The slot for the hashed part of a key.
pub(crate) fn crc16_slot(hashed: &[u8]) -> Slot {
    Slot(crc16(hashed) % SLOT_COUNT as u16)
}

/// CRC-16/XMODEM (Redis Cluster specification, appendix A).
fn crc16(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks();
    let mut crc = 0u16;
    // Unlike those for single bytes, these four lookups do not wait for each other.
    for &[first, second, third, fourth] in words {
        let [high, low] = crc.to_be_bytes();
        crc = CRC16_TABLES[3][usize::from(first ^ high)]
            ^ CRC16_TABLES[2][usize::from(second ^ low)]
            ^ CRC16_TABLES[1][usize::from(third)]
            ^ CRC16_TABLES[0][usize::from(fourth)];
    }
    rest.iter()
        .fold(crc, |crc, &byte| (crc << 8) ^ CRC16_TABLES[0][usize::from((crc >> 8) as u8 ^ byte)])
}

/// Table `n` has the checksum of each byte with `n` zero bytes behind it.
static CRC16_TABLES: [[u16; 256]; 4] = {
    let mut tables = [[0u16; 256]; 4];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 32 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc16_equals_the_division_bit_by_bit() {
        let mut rng = crate::Rng::new(1);
        let mut bytes = Vec::new();
        let mut expected = 0u16;
        for _ in 0..2_000 {
            assert_eq!(crc16(&bytes), expected, "{} bytes", bytes.len());
            let byte = rng.next_u64() as u8;
            bytes.push(byte);
            expected ^= u16::from(byte) << 8;
            for _ in 0..8 {
                expected = (expected << 1) ^ (0x1021 * (expected >> 15));
            }
        }
    }

    fn slot(key: &str) -> u16 {
        Key::new(key.to_owned()).expect("a valid key").slot().0
    }

    #[test]
    fn slots_match_redis_cluster() {
        assert_eq!(crc16(b"123456789"), 0x31C3, "test value of the specification");
        assert_eq!(slot("foo"), 12182);
        assert_eq!(slot("somekey"), 11058);
    }

    #[test]
    fn only_first_non_empty_hash_tag_counts() {
        assert_eq!(slot("{user1000}.following"), slot("{user1000}.followers"));
        assert_eq!(slot("foo{{bar}}zap"), slot("{bar"));
        assert_eq!(slot("foo{bar}{zap}"), slot("bar"));
        assert_ne!(slot("foo{}{bar}"), slot("bar"));
    }

    #[test]
    fn conditions_follow_rfc_9110() {
        let v = |n| Some(Version(n));
        let of = |if_match, if_none_match| Condition { if_match, if_none_match };
        assert!(Condition::ALWAYS.holds(None) && Condition::ALWAYS.holds(v(1)));
        assert!(of(Some(Match::Any), None).holds(v(1)) && !of(Some(Match::Any), None).holds(None));
        assert!(of(None, Some(Match::Any)).holds(None) && !of(None, Some(Match::Any)).holds(v(1)));
        let two = Match::Versions(vec![Version(1), Version(2)]);
        assert!(
            of(Some(two.clone()), None).holds(v(2)) && !of(Some(two.clone()), None).holds(v(3))
        );
        assert!(of(None, Some(two.clone())).holds(v(3)) && !of(None, Some(two)).holds(v(1)));
    }
}
