//! One file of an archive: a header, compressed blocks, and the users (docs/internals/formats.md,
//! "Archives").

use super::key_counts::KeysByDatabase;
use super::{ArchiveError, FileName};
use crate::block::{BLOCK_BYTES_MAX, Block, BlockReader, Sequel};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes};
use flotilla_types::Timestamp;
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: &[u8] = b"FLOTARC1";
/// A file of the log that can store differences.
const PACKED_MAGIC: &[u8] = b"FLOTARC2";
/// A file of the log whose point counts the keys of each database.
const COUNTED_MAGIC: &[u8] = b"FLOTARC3";
pub(super) const HEADER_BYTES_MAX: u64 = 256;
/// Limits the plan of a restore. Such a base has 16 TiB.
const PARTS_MAX: u64 = 1 << 20;
/// LZ4 cannot compress better, so a section that states a greater length is damaged.
const LZ4_RATIO_MAX: usize = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Header {
    pub name: FileName,
    /// The same random number in all files of an archive.
    pub archive: u64,
    /// The checksum of the previous file's body; 0 in the first file.
    pub(super) previous: u64,
    /// The last point in this file or an earlier one.
    pub point: Option<Point>,
    /// From this file on, no point is older than the one before it.
    pub(super) ordered_since: u64,
    /// The desired time between points.
    pub interval_ms: u64,
    pub(super) checksum: u64,
    /// The first file to whose rows this one may refer. `FLOTARC1` lacks it.
    #[borsh(skip)]
    pub(super) chain_start: Option<u64>,
}

/// A restore point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Point {
    /// The file that ends with it.
    pub file: u64,
    pub time: Timestamp,
    pub keys: u64,
    /// The last base that was complete before this point was taken.
    pub base: Base,
    /// Only `FLOTARC3` has them.
    #[borsh(skip)]
    pub keys_by_database: Option<KeysByDatabase>,
}

/// A backup that replaces the start of the log. The first base has no parts and replaces nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Base {
    /// It replaces the log up to this file, whose point was taken before the base began.
    pub after: u64,
    /// Random, so that an attempt never uses the parts of an interrupted one.
    pub id: u64,
    pub parts: u64,
    /// The file and the time of the first point that it serves.
    pub first_point: u64,
    pub time: Timestamp,
}

/// A file whose checksums are verified.
pub struct ArchiveFile {
    pub header: Header,
    /// Its stored size.
    pub bytes: u64,
    blocks: Vec<Bytes>,
    users: Bytes,
}

pub(super) fn put_section(out: &mut Vec<u8>, section: &[u8]) {
    out.put_u32_le(section.len().try_into().expect("lengths are below 4 GiB"));
    out.put_slice(section);
}

fn take_section(bytes: &mut Bytes) -> Option<Bytes> {
    let length = bytes.try_get_u32_le().ok()? as usize;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

impl Base {
    pub(super) fn part(self, part: u64) -> FileName {
        FileName::Base { after: self.after, id: self.id, part }
    }

    pub(super) fn names(self) -> impl Iterator<Item = FileName> {
        (1..=self.parts).map(move |part| self.part(part))
    }
}

impl Header {
    /// The point at which this file ends.
    pub fn own_point(&self) -> Option<Point> {
        self.point.filter(|point| point.file == self.name.number())
    }

    pub(super) fn is_after(&self, time: Timestamp) -> bool {
        self.point.is_some_and(|point| point.time > time)
    }

    /// For two neighbors in the log.
    pub(super) fn check_follows(&self, previous: &Header) -> Result<(), ArchiveError> {
        assert_eq!(previous.name.next(), self.name, "the files must be neighbors");
        if self.previous == previous.checksum {
            Ok(())
        } else {
            Err(ArchiveError::Forked(self.name.number()))
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let counts = self.point.and_then(|point| point.keys_by_database);
        let (magic, fields) = match (self.chain_start, counts) {
            (start, Some(counts)) => (COUNTED_MAGIC, borsh::to_vec(&(self, start, counts))),
            (Some(start), None) => (PACKED_MAGIC, borsh::to_vec(&(self, start))),
            (None, None) => (MAGIC, borsh::to_vec(self)),
        };
        let fields = fields.expect("a header has only numbers");
        let mut out = magic.to_vec();
        put_section(&mut out, &fields);
        out.put_u64_le(xxh3_64(&fields));
        assert!(out.len() as u64 <= HEADER_BYTES_MAX, "readers fetch only this much");
        out
    }

    /// Leaves the body in `bytes`.
    pub(super) fn decode(name: FileName, bytes: &mut Bytes) -> Result<Header, ArchiveError> {
        let magic = [MAGIC, PACKED_MAGIC, COUNTED_MAGIC]
            .into_iter()
            .find(|magic| bytes.starts_with(magic))
            .ok_or(ArchiveError::UnknownFormat(name))?;
        bytes.advance(MAGIC.len());
        take_section(bytes)
            .filter(|fields| bytes.try_get_u64_le() == Ok(xxh3_64(fields)))
            .and_then(|fields| Header::from_fields(&fields, magic))
            .filter(|header| header.name == name && header.is_plausible())
            .ok_or(ArchiveError::Damaged(name))
    }

    fn from_fields(mut fields: &[u8], magic: &[u8]) -> Option<Header> {
        let mut header = Header::deserialize(&mut fields).ok()?;
        if magic == PACKED_MAGIC {
            header.chain_start = Some(u64::deserialize(&mut fields).ok()?);
        } else if magic == COUNTED_MAGIC {
            let counts;
            (header.chain_start, counts) = BorshDeserialize::deserialize(&mut fields).ok()?;
            header.point.as_mut()?.keys_by_database = Some(counts);
        }
        let is_earlier = |start| (1..=header.name.number()).contains(&start);
        (fields.is_empty() && header.chain_start.is_none_or(is_earlier)).then_some(header)
    }

    fn is_plausible(&self) -> bool {
        self.point.is_none_or(|Point { file, base, .. }| {
            base.after < base.first_point
                && base.first_point <= file
                && file <= self.name.number()
                && base.parts <= PARTS_MAX
        })
    }
}

impl ArchiveFile {
    pub(super) fn decode(name: FileName, mut rest: Bytes) -> Result<ArchiveFile, ArchiveError> {
        let bytes = rest.len() as u64;
        let header = Header::decode(name, &mut rest)?;
        let is_intact = xxh3_64(&rest) == header.checksum;
        let sections = std::iter::from_fn(|| take_section(&mut rest));
        let mut blocks = if is_intact { sections.collect() } else { Vec::new() };
        match blocks.pop() {
            Some(users) if !blocks.is_empty() && rest.is_empty() => {
                Ok(ArchiveFile { header, bytes, blocks, users })
            }
            _ => Err(ArchiveError::Damaged(name)),
        }
    }

    /// Each block as it is stored, and the bytes that complete it.
    pub(super) fn sections(&self) -> impl Iterator<Item = Result<(Block, Vec<u8>), ArchiveError>> {
        self.blocks.iter().map(|section| self.decode_block(section))
    }

    pub(super) fn last_block(&self) -> Result<Block, ArchiveError> {
        Ok(self.decode_block(self.blocks.last().expect("a file has a block"))?.0)
    }

    fn decode_block(&self, section: &[u8]) -> Result<(Block, Vec<u8>), ArchiveError> {
        let mut reader = BlockReader::for_part();
        reader.push(&self.decompress(section)?);
        match reader.next_block() {
            Ok(Some((block, _))) => Ok((block, reader.rest().to_vec())),
            _ => Err(ArchiveError::Damaged(self.header.name)),
        }
    }

    /// The id from which the backup continues after this file.
    ///
    /// # Errors
    /// If its last block is invalid.
    pub fn next_id(&self) -> Result<Vec<u8>, ArchiveError> {
        self.sequel()?.id().map(<[u8]>::to_vec).ok_or(ArchiveError::Damaged(self.header.name))
    }

    /// # Errors
    /// If its last block is invalid.
    pub fn sequel(&self) -> Result<Sequel, ArchiveError> {
        Ok(self.last_block()?.sequel)
    }

    /// The users as JSON, in a file of the log.
    ///
    /// # Errors
    /// If they cannot be decompressed.
    pub fn users(&self) -> Result<Bytes, ArchiveError> {
        self.decompress(&self.users)
    }

    fn decompress(&self, mut section: &[u8]) -> Result<Bytes, ArchiveError> {
        if let Ok(length) = section.try_get_u32_le()
            && length as usize <= BLOCK_BYTES_MAX.min(LZ4_RATIO_MAX * section.len())
            && let Ok(bytes) = lz4_flex::block::decompress(section, length as usize)
        {
            return Ok(bytes.into());
        }
        Err(ArchiveError::Damaged(self.header.name))
    }
}
