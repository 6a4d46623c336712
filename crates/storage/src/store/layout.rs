//! Keys and checksums of rows (docs/internals/formats.md, "The state store").
//!
//! ```text
//! [0x00][group][replica]                                 state of a replica
//! [0x01][group][replica][generation][kind][rest...]      data row
//! [0x02][group][replica][generation]                     a generation whose rows must be deleted
//! ```
//! Group and generation are u32, the replica is u64, all big-endian, so that rows are sorted by
//! them. The rows of a snapshot get a new generation next to the current one, and one write
//! switches to it.
//!
//! The relative key of a data row starts at its kind.
//!
//! Each value starts with a CRC-32C of its relative key and the rest of the value. It detects
//! damaged rows, and rows under a wrong key.

use super::StoreError;
use bytes::{Buf, BufMut, Bytes};
pub use flotilla_types::{CHUNK_BYTES, INLINE_VALUE_BYTES_MAX};
use flotilla_types::{GroupId, ReplicaId, ReplicaKey, Space};

pub const TABLE_STATE: u8 = 0x00;
pub const TABLE_DATA: u8 = 0x01;
/// Generations whose rows must be deleted.
pub const TABLE_DEAD: u8 = 0x02;
/// Length of `[table][group][replica]`.
pub const REPLICA_PREFIX_BYTES: usize = 13;
/// Length of `[table][group][replica][generation]`.
pub const GENERATION_PREFIX_BYTES: usize = 17;
pub const CHECKSUM_BYTES: usize = 4;
/// The tag and the version, which follow the checksum in the row of a key.
const KEY_HEADER_BYTES: usize = 9;
/// The tag of a plain string: its value is inline, and it has no deadline.
const TAG_PLAIN: u8 = 0;

/// Kinds of data rows. A number is never reused. A replica stops if it finds an unknown kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RowKind {
    /// `[key]`: the version and the value, or the length of the value and the number of chunks.
    Key = 1,
    /// `[key][number u32 BE]`: a chunk of a long value.
    Chunk = 2,
    /// `[name]`: a row of the control group's state.
    Control = 3,
    /// `[id][number u32 BE]`: a piece of an open transaction. `[node]`: the floor of a coordinator.
    Transaction = 4,
    /// `[deadline u64 BE][key]`: index of deadlines. The value is the length of the key's value.
    Expiry = 5,
    /// Reserved for the history of changes.
    History = 6,
    /// `[request id u128 BE]`: the result of the first request with an `Idempotency-Key`.
    Idempotency = 7,
    /// `[space][key]`: like `Key`, for the spaces after database 0.
    SpaceKey = 8,
    /// `[space][key][number u32 BE]`: like `Chunk`.
    SpaceChunk = 9,
    /// `[deadline u64 BE][space][key]`: like `Expiry`.
    SpaceExpiry = 10,
    /// `[node u64 BE]`: the head of a session. `[node][number u64 BE]`: a piece of its results.
    Session = 11,
    /// Like `Session`, with the node 0: the last removals of keys.
    Removals = 12,
    /// `[time u64 BE][space][key]`: index of the hashes whose fields expire. It has no value.
    FieldExpiry = 13,
    /// `[number u32 BE][part]`: the scope or the state of an index for searches.
    Index = 14,
    /// `[number u32 BE][name]`: its other rows.
    IndexData = 15,
}

impl RowKind {
    /// Whether a row with this first byte is that of a key, in any space.
    pub fn is_key(byte: u8) -> bool {
        byte == RowKind::Key as u8 || byte == RowKind::SpaceKey as u8
    }

    /// The kind for the same job in a space.
    #[must_use]
    #[inline]
    pub fn in_space(self, space: Space) -> RowKind {
        match self {
            _ if space.is_default() => self,
            RowKind::Key => RowKind::SpaceKey,
            RowKind::Chunk => RowKind::SpaceChunk,
            RowKind::Expiry => RowKind::SpaceExpiry,
            _ => self,
        }
    }

    /// `None` for reserved and unknown kinds.
    pub fn from_byte(byte: u8) -> Option<RowKind> {
        match byte {
            1 => Some(RowKind::Key),
            2 => Some(RowKind::Chunk),
            3 => Some(RowKind::Control),
            4 => Some(RowKind::Transaction),
            5 => Some(RowKind::Expiry),
            7 => Some(RowKind::Idempotency),
            8 => Some(RowKind::SpaceKey),
            9 => Some(RowKind::SpaceChunk),
            10 => Some(RowKind::SpaceExpiry),
            11 => Some(RowKind::Session),
            12 => Some(RowKind::Removals),
            13 => Some(RowKind::FieldExpiry),
            14 => Some(RowKind::Index),
            15 => Some(RowKind::IndexData),
            _ => None,
        }
    }
}

/// The location of a replica's current rows. If the replica gets a new id, its rows stay under the
/// old one (docs/decisions/0017-lost-quorum.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowPrefix {
    /// The first id of the replica.
    pub under: ReplicaKey,
    /// Unique among all generations of the replica, whatever its id was.
    pub generation: u32,
}

impl RowPrefix {
    /// The row of a key, or a bound for such rows.
    pub fn key_row(self, space: Space, key: &[u8]) -> Vec<u8> {
        let mut row = Vec::with_capacity(GENERATION_PREFIX_BYTES + 2 + key.len());
        row.extend_from_slice(&data_prefix(self.under, self.generation));
        put_relative_key(&mut row, space, key);
        row
    }
}

/// Appends the relative key of a key row.
#[inline]
pub fn put_relative_key(out: &mut Vec<u8>, space: Space, key: &[u8]) {
    out.push(RowKind::Key.in_space(space) as u8);
    if !space.is_default() {
        out.push(space.number());
    }
    out.extend_from_slice(key);
}

fn put_replica(out: &mut impl BufMut, table: u8, replica: ReplicaKey) {
    out.put_u8(table);
    out.put_u32(replica.group.0);
    out.put_u64(replica.replica.0);
}

pub fn state_key(replica: ReplicaKey) -> [u8; REPLICA_PREFIX_BYTES] {
    let mut key = [0; REPLICA_PREFIX_BYTES];
    put_replica(&mut &mut key[..], TABLE_STATE, replica);
    key
}

/// The prefix of all data rows of a generation.
pub fn data_prefix(replica: ReplicaKey, generation: u32) -> [u8; GENERATION_PREFIX_BYTES] {
    let mut key = [0; GENERATION_PREFIX_BYTES];
    let mut out = &mut key[..];
    put_replica(&mut out, TABLE_DATA, replica);
    out.put_u32(generation);
    key
}

/// The key that marks a generation for deletion.
pub fn dead_key(replica: ReplicaKey, generation: u32) -> [u8; GENERATION_PREFIX_BYTES] {
    let mut key = data_prefix(replica, generation);
    key[0] = TABLE_DEAD;
    key
}

/// The row of a key in database 0.
pub fn key_row(replica: ReplicaKey, generation: u32, key: &[u8]) -> Vec<u8> {
    data_row(replica, generation, RowKind::Key, key)
}

pub fn data_row(replica: ReplicaKey, generation: u32, kind: RowKind, rest: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(GENERATION_PREFIX_BYTES + 1 + rest.len() + 4);
    row.extend_from_slice(&data_prefix(replica, generation));
    row.push(kind as u8);
    row.extend_from_slice(rest);
    row
}

/// Whether a row stores a key or a chunk of its value, and not an index or a record.
pub(crate) fn is_row_of_key(row: &[u8]) -> bool {
    use RowKind::{Chunk, Key, SpaceChunk, SpaceKey};
    let kind = row.get(GENERATION_PREFIX_BYTES).copied().and_then(RowKind::from_byte);
    matches!(kind, Some(Key | Chunk | SpaceKey | SpaceChunk))
}

/// Whether a row has the version of a key.
pub(crate) fn is_head_of_key(row: &[u8]) -> bool {
    let kind = row.get(GENERATION_PREFIX_BYTES).copied();
    row.first() == Some(&TABLE_DATA) && kind.is_some_and(RowKind::is_key)
}

/// The length of the string in the row of a key. `None` unless it is a plain string.
#[inline]
pub(crate) fn plain_length(value: &[u8]) -> Option<u16> {
    let length = value.len().checked_sub(CHECKSUM_BYTES + KEY_HEADER_BYTES)?;
    if value[CHECKSUM_BYTES] == TAG_PLAIN { length.try_into().ok() } else { None }
}

/// The first key after all keys that start with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.last() == Some(&0xFF) {
        end.pop();
    }
    *end.last_mut().expect("the first byte is a table, which is below 0xFF") += 1;
    end
}

/// Parses a key that starts with `[table][group][replica]`.
pub fn parse_replica(key: &[u8]) -> Option<ReplicaKey> {
    let group = key.get(1..5)?.try_into().ok()?;
    let replica = key.get(5..13)?.try_into().ok()?;
    Some(ReplicaKey {
        group: GroupId(u32::from_be_bytes(group)),
        replica: ReplicaId(u64::from_be_bytes(replica)),
    })
}

/// Parses a key that starts with `[table][group][replica][generation]`.
pub fn parse_generation(key: &[u8]) -> Option<(ReplicaKey, u32)> {
    let generation = key.get(13..17)?.try_into().ok()?;
    Some((parse_replica(key)?, u32::from_be_bytes(generation)))
}

/// The checksum of a row. `body` is its value without the checksum. It includes the length of the
/// key, so that bytes cannot move between key and body.
pub fn checksum(relative_key: &[u8], body: &[u8]) -> u32 {
    let seed = relative_key.len() as u32;
    crc32c::crc32c_append(crc32c::crc32c_append(seed, relative_key), body)
}

/// Returns the value without its checksum, if the checksum matches.
pub fn verify<'a>(relative_key: &[u8], value: &'a [u8]) -> Result<&'a [u8], StoreError> {
    let damaged = |what: &str| {
        let shown = &relative_key[..relative_key.len().min(64)];
        StoreError::Damaged(format!(
            "the row \"{}\" ({} bytes) {what}",
            shown.escape_ascii(),
            value.len()
        ))
    };
    let Some((sum, body)) = value.split_first_chunk::<CHECKSUM_BYTES>() else {
        return Err(damaged("is too short for a checksum"));
    };
    if u32::from_le_bytes(*sum) == checksum(relative_key, body) {
        Ok(body)
    } else {
        Err(damaged("does not match its checksum"))
    }
}

/// Like [`verify`], but the result shares the memory of `value`.
pub fn verify_shared(relative_key: &[u8], value: Bytes) -> Result<Bytes, StoreError> {
    verify(relative_key, &value)?;
    Ok(without_checksum(value))
}

/// For a value that has passed [`verify`], or the checksum of its block.
pub fn without_checksum(mut value: Bytes) -> Bytes {
    value.advance(CHECKSUM_BYTES.min(value.len()));
    value
}

/// Adds the checksum to a value.
pub fn seal(relative_key: &[u8], body: &[u8]) -> Bytes {
    let mut value = Vec::with_capacity(CHECKSUM_BYTES + body.len());
    value.extend_from_slice(&checksum(relative_key, body).to_le_bytes());
    value.extend_from_slice(body);
    value.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(258), replica: ReplicaId(772) };

    #[test]
    fn keys_have_the_documented_layout() {
        assert_eq!(state_key(REPLICA), *b"\x00\x00\x00\x01\x02\x00\x00\x00\x00\x00\x00\x03\x04");
        assert_eq!(
            key_row(REPLICA, 7, b"k"),
            b"\x01\x00\x00\x01\x02\x00\x00\x00\x00\x00\x00\x03\x04\x00\x00\x00\x07\x01k"
        );
        assert_eq!(dead_key(REPLICA, 7)[0], 2);
        assert_eq!(parse_generation(&dead_key(REPLICA, 7)), Some((REPLICA, 7)));
        assert_eq!(prefix_end(b"\x01\xFF\xFF"), b"\x02");
    }

    #[test]
    fn checksum_detects_flipped_bits_and_wrong_keys() {
        let value = seal(b"\x01key", b"body");
        assert_eq!(verify(b"\x01key", &value).expect("a valid value"), b"body");
        for bit in 0..value.len() * 8 {
            let mut flipped = value.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(verify(b"\x01key", &flipped).is_err(), "bit {bit}");
        }
        assert!(verify(b"\x01kez", &value).is_err());
        assert!(verify(b"\x01key", b"abc").is_err());
    }
}
