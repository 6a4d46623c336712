//! Builds rows with their checksums, and chains the digest over them.
//!
//! The digest covers relative keys and values. They are the same on all replicas, unlike the
//! prefix, which contains the replica's id. Each row write updates the digest, so it does not
//! depend on how entries are combined into jobs. Pages are most of the bytes that collections
//! write, so their checksum stands for their value.

use super::state::ReplicaState;
use crate::apply::changes::Recorder;
use bytes::{Buf, Bytes, BytesMut};
use flotilla_storage::store::layout::{
    self, CHECKSUM_BYTES, CHUNK_BYTES, GENERATION_PREFIX_BYTES, RowKind,
};
use flotilla_storage::store::{RowBuilder, StoreError, WriteBatch};
use flotilla_types::wire::Write;
use flotilla_types::{
    FieldTimes, Key, KeyHead, Purpose, ReplicaKey, Space, Stored, Tag, Timestamp, Version,
};
use std::borrow::Cow;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Makes the digest of a delete different from that of a put with the same bytes.
const DELETE_SEED: u64 = 0x9E37_79B9_7F4A_7C15;

const TAG_INLINE: u8 = 0;
const TAG_CHUNKED: u8 = 1;
/// Flag in a tag: the version is followed by a deadline.
const TAG_EXPIRING: u8 = 2;
/// The high half of a tag is the type of the value.
const TYPE_SHIFT: u8 = 4;
/// Tag and version.
const KEY_ROW_HEADER_BYTES: usize = 9;
const DEADLINE_BYTES: usize = 8;

/// Collects the row writes of a job.
#[derive(Debug, Default)]
pub(crate) struct RowWriter {
    pub(crate) changes: Recorder,
    /// Set by the format of the current entry.
    pub(crate) digests_page_checksums: bool,
    /// Likewise.
    pub(crate) keeps_chunks: bool,
    builder: RowBuilder,
    pub(crate) batch: WriteBatch,
}

/// The part of a row that the digest covers.
#[derive(Clone, Copy)]
enum Digested {
    Row,
    KeyAndChecksum,
}

/// Returns the head and the inline value.
pub(crate) fn decode_head(relative_key: &[u8], row: Bytes) -> Result<(KeyHead, Bytes), StoreError> {
    parse_head(relative_key, layout::verify_shared(relative_key, row)?)
}

/// Like [`decode_head`], for the bytes after the checksum.
pub(crate) fn parse_head(
    relative_key: &[u8],
    mut body: Bytes,
) -> Result<(KeyHead, Bytes), StoreError> {
    let (head, inline) = split_head(relative_key, &body)?;
    body.advance(body.len() - inline.len());
    Ok((head, body))
}

/// Like [`parse_head`], without owning the bytes.
#[inline]
pub(crate) fn split_head<'a>(
    relative_key: &[u8],
    mut rest: &'a [u8],
) -> Result<(KeyHead, &'a [u8]), StoreError> {
    let wrong = |what: &str| {
        StoreError::Damaged(format!("the row \"{}\" {what}", relative_key.escape_ascii()))
    };

    let Some((header, _)) = rest.split_first_chunk::<KEY_ROW_HEADER_BYTES>() else {
        return Err(wrong("is too short"));
    };
    let [flags, version @ ..] = *header;
    let version = Version(u64::from_le_bytes(version));
    rest.advance(KEY_ROW_HEADER_BYTES);
    let mut deadline = None;
    if flags & TAG_EXPIRING != 0 {
        let Some(bytes) = rest.first_chunk::<DEADLINE_BYTES>() else {
            return Err(wrong("has no deadline"));
        };
        deadline = Some(Timestamp(u64::from_le_bytes(*bytes)));
        rest.advance(DEADLINE_BYTES);
    }
    let unknown = || wrong(&format!("has the unknown tag {flags}"));
    let tag = Tag::decode(flags >> TYPE_SHIFT).map_err(|_| unknown())?;
    match flags & !TAG_EXPIRING & !(u8::MAX << TYPE_SHIFT) {
        TAG_INLINE => {
            let value_bytes = rest.len() as u32;
            let fields = FieldTimes::of(tag, rest);
            let head =
                KeyHead { version, tag, value_bytes, chunks: 0, chunk_ages: 0, deadline, fields };
            Ok((head, rest))
        }
        TAG_CHUNKED => {
            if !matches!(rest.len(), 8 | 12) {
                return Err(wrong("has no length and chunk count"));
            }
            let value_bytes = rest.get_u32_le();
            let chunks = rest.get_u32_le();
            let chunk_ages = rest.try_get_u32_le().unwrap_or(0);
            let fields = FieldTimes::NONE;
            let head = KeyHead { version, tag, value_bytes, chunks, chunk_ages, deadline, fields };
            Ok((head, &[]))
        }
        _ => Err(unknown()),
    }
}

/// The relative key of a chunk row, without its kind. It is unique: rows of the same length have
/// keys of the same length.
pub(crate) fn chunk_rest(key: &Key, number: u32) -> Vec<u8> {
    [&*name_of(key), &number.to_be_bytes()].concat()
}

/// A key as a part of the keys of its rows. Outside of database 0, it begins with the space.
pub(crate) fn name_of(key: &Key) -> Cow<'_, [u8]> {
    if key.space().is_default() {
        Cow::Borrowed(key.as_bytes())
    } else {
        Cow::Owned([&[key.space().number()], key.as_bytes()].concat())
    }
}

/// The inverse of [`name_of`], for a row of this kind.
pub(crate) fn parse_name(kind: u8, mut name: &[u8]) -> Option<Key> {
    let space = match RowKind::from_byte(kind)? {
        RowKind::SpaceKey | RowKind::SpaceChunk | RowKind::SpaceExpiry => {
            Space::decode(*name.split_off_first()?).ok().filter(|space| !space.is_default())?
        }
        _ => Space::DEFAULT,
    };
    Key::in_space(space, Bytes::copy_from_slice(name)).ok()
}

/// `row` has a key, space for the checksum, and the rest of the value.
fn set_checksum(row: &mut [u8], key_bytes: usize) {
    let (key, value) = row.split_at_mut(key_bytes);
    let (sum, body) = value.split_at_mut(CHECKSUM_BYTES);
    sum.copy_from_slice(&layout::checksum(key, body).to_le_bytes());
}

impl RowWriter {
    /// Writes a data row with the joined parts of `value` and a checksum. Returns the new digest.
    pub(crate) fn put_row(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        kind: RowKind,
        rest: &[u8],
        value: &[&[u8]],
        hash: u64,
    ) -> u64 {
        let (key_bytes, hash) = self.build_row(prefix, kind, rest, value, Digested::Row, hash);
        self.builder.put(key_bytes, &mut self.batch);
        hash
    }

    /// Returns the length of its key, and the new digest.
    #[inline]
    fn build_row(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        kind: RowKind,
        rest: &[u8],
        value: &[&[u8]],
        digested: Digested,
        hash: u64,
    ) -> (usize, u64) {
        let key_bytes = GENERATION_PREFIX_BYTES + 1 + rest.len();
        let out = self.begin_row(prefix, kind, rest);
        out.write_u32(0);
        for part in value {
            out.write_raw(part);
        }
        let relative = &mut self.builder.content()[GENERATION_PREFIX_BYTES..];
        set_checksum(relative, 1 + rest.len());
        let end = match digested {
            Digested::Row => relative.len(),
            Digested::KeyAndChecksum => 1 + rest.len() + CHECKSUM_BYTES,
        };
        (key_bytes, xxh3_64_with_seed(&relative[..end], hash))
    }

    /// Returns the new digest.
    pub(crate) fn delete_row(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        kind: RowKind,
        rest: &[u8],
        hash: u64,
    ) -> u64 {
        self.begin_row(prefix, kind, rest);
        self.builder.delete(&mut self.batch);
        xxh3_64_with_seed(&self.builder.content()[GENERATION_PREFIX_BYTES..], hash ^ DELETE_SEED)
    }

    #[inline]
    fn begin_row(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        kind: RowKind,
        rest: &[u8],
    ) -> &mut BytesMut {
        let out = self.builder.begin();
        out.write_raw(prefix);
        out.write_u8(kind as u8);
        out.write_raw(rest);
        out
    }

    /// Writes a key and its value, and deletes unused chunks of the previous value. Returns the new
    /// digest.
    pub(crate) fn put_key(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        key: &Key,
        stored: &Stored,
        before: Option<KeyHead>,
        mut hash: u64,
    ) -> u64 {
        let Stored { head, value, .. } = stored;
        let kind = RowKind::Key.in_space(key.space());
        let mut header = [0; KEY_ROW_HEADER_BYTES + DEADLINE_BYTES + 12];
        header[0] = if head.chunks == 0 { TAG_INLINE } else { TAG_CHUNKED };
        header[0] |= head.tag.encode() << TYPE_SHIFT;
        header[1..KEY_ROW_HEADER_BYTES].copy_from_slice(&head.version.0.to_le_bytes());
        let mut end = KEY_ROW_HEADER_BYTES;
        if let Some(deadline) = head.deadline {
            header[0] |= TAG_EXPIRING;
            header[end..][..DEADLINE_BYTES].copy_from_slice(&deadline.0.to_le_bytes());
            end += DEADLINE_BYTES;
        }
        if head.chunks == 0 {
            let is_page = key.internal_name(Purpose::Page).is_some();
            let digested = if is_page && self.digests_page_checksums {
                Digested::KeyAndChecksum
            } else {
                Digested::Row
            };
            let row = [&header[..end], &value[..]];
            let key_bytes;
            (key_bytes, hash) = self.build_row(prefix, kind, &name_of(key), &row, digested, hash);
            match before {
                Some(_) => self.builder.put(key_bytes, &mut self.batch),
                None => self.builder.create(key_bytes, &mut self.batch),
            }
        } else {
            header[end..][..4].copy_from_slice(&head.value_bytes.to_le_bytes());
            header[end + 4..][..4].copy_from_slice(&head.chunks.to_le_bytes());
            header[end + 8..][..4].copy_from_slice(&head.chunk_ages.to_le_bytes());
            end += if head.chunk_ages == 0 { 8 } else { 12 };
            hash = self.put_row(prefix, kind, &name_of(key), &[&header[..end]], hash);
            hash = self.put_chunks(prefix, key, stored, hash);
        }
        self.delete_chunks(prefix, key, head.chunks..before.map_or(0, |before| before.chunks), hash)
    }

    /// Those with an earlier version are in the store already.
    fn put_chunks(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        key: &Key,
        Stored { head, value, chunks }: &Stored,
        mut hash: u64,
    ) -> u64 {
        assert!(chunks.is_some() || head.chunk_ages == 0, "a whole value has only new chunks");
        let edited = chunks.iter().flat_map(|chunks| chunks.0.iter().enumerate());
        let changed = edited.filter(|(_, chunk)| chunk.version == head.version);
        let changed = changed.map(|(number, chunk)| (number, &chunk.bytes[..]));
        let kind = RowKind::Chunk.in_space(key.space());
        for (number, chunk) in value.chunks(CHUNK_BYTES).enumerate().chain(changed) {
            // The version shows that a chunk belongs to its key row.
            let version = head.version.0.to_le_bytes();
            let rest = chunk_rest(key, number as u32);
            hash = self.put_row(prefix, kind, &rest, &[&version, chunk], hash);
        }
        hash
    }

    /// Returns the new digest.
    pub(crate) fn delete_key(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        key: &Key,
        before: KeyHead,
        hash: u64,
    ) -> u64 {
        let hash = self.delete_row(prefix, RowKind::Key.in_space(key.space()), &name_of(key), hash);
        self.delete_chunks(prefix, key, 0..before.chunks, hash)
    }

    fn delete_chunks(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        key: &Key,
        numbers: std::ops::Range<u32>,
        mut hash: u64,
    ) -> u64 {
        let kind = RowKind::Chunk.in_space(key.space());
        for number in numbers {
            hash = self.delete_row(prefix, kind, &chunk_rest(key, number), hash);
        }
        hash
    }

    /// Writes a row of the control state. Returns the new digest.
    pub(crate) fn put_control(
        &mut self,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        name: &[u8],
        value: &[u8],
        hash: u64,
    ) -> u64 {
        self.put_row(prefix, RowKind::Control, name, &[value], hash)
    }

    pub(crate) fn put_state(&mut self, replica: ReplicaKey, state: &ReplicaState) {
        self.put_own(&layout::state_key(replica), |out| state.encode_into(out));
    }

    /// Writes a row that is not a data row. Its checksum covers the whole key. It is not part of
    /// the digest, because it differs between replicas.
    pub(crate) fn put_own(&mut self, key: &[u8], encode: impl FnOnce(&mut BytesMut)) {
        let out = self.builder.begin();
        out.write_raw(key);
        out.write_u32(0);
        encode(out);
        set_checksum(self.builder.content(), key.len());
        self.builder.put(key.len(), &mut self.batch);
    }
}
