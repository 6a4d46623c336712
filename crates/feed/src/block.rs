//! The file of a backup: numbered blocks with checksums (docs/internals/formats.md, "Backups").

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::watch::{Filter, KeyChange, Position, Spaces};
use flotilla_types::{SLOT_COUNT, Timestamp, Version};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Begins each block. The digit of its format follows.
pub const MAGIC: [u8; 7] = *b"FLOTBAK";
const STRINGS_MAGIC: [u8; 8] = *b"FLOTBAK1";
const SPACES_MAGIC: [u8; 8] = *b"FLOTBAK2";
const CONTINUOUS_MAGIC: [u8; 8] = *b"FLOTBAK3";
/// Instead of a block, the reason why the backup failed.
const ERROR_MAGIC: [u8; 8] = *b"FLOTFAIL";
const HEADER_BYTES: usize = 20;
/// Has space for the largest value.
pub(crate) const BLOCK_BYTES_MAX: usize = 80 << 20;
/// Leaves enough versions below 2^53.
pub(crate) const VERSION_MAX: Version = Version(15 << 49);

/// What a backup contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupFormat {
    /// The strings of database 0. It is only read.
    #[default]
    Strings,
    /// The rows of all spaces.
    Spaces,
    /// The same, with many restore points instead of an end.
    Continuous,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Block {
    /// Stored in the header.
    #[borsh(skip)]
    pub format: BackupFormat,
    pub backup: u64,
    /// From 1.
    pub number: u64,
    /// The slots are divided into this many equal ranges.
    pub ranges_total: u32,
    /// These ranges are listed again: their keys in earlier blocks do not count.
    pub discarded: Vec<u32>,
    pub changes: Vec<KeyChange>,
    pub sequel: Sequel,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Sequel {
    /// With this id, any node can write the next block.
    More {
        id: Vec<u8>,
        keys: u64,
    },
    End(End),
    /// The blocks up to this one are a complete backup, and more follow.
    Point {
        id: Vec<u8>,
        end: End,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct End {
    /// The backup has all writes that were acknowledged before this time.
    pub point: Timestamp,
    pub keys: KeyCount,
    pub positions: Vec<Position>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    #[error(
        "not a Flotilla backup, or one of a newer release: decompress it first, or use `flotilla \
         import` for an export"
    )]
    Foreign,
    #[error("the backup is damaged in block {0}: use another copy")]
    Damaged(u64),
    #[error("the backup is incomplete: it ends after {0} blocks")]
    Incomplete(u64),
    #[error("the backup failed: {0}")]
    Failed(String),
}

/// Finds damaged, missing, moved and foreign blocks.
#[derive(Debug, Default)]
pub struct BlockReader {
    buffer: BytesMut,
    backup: Option<u64>,
    blocks: u64,
    end: Option<End>,
    begins_anywhere: bool,
}

/// Fills the space before the body.
fn write_header(magic: [u8; 8], block: &mut [u8]) {
    let (mut header, body) = block.split_at_mut(HEADER_BYTES);
    header.put_slice(&magic);
    header.put_u32_le(body.len() as u32);
    header.put_u64_le(xxh3_64_with_seed(body, u64::from_le_bytes(magic)));
}

pub fn error_block(reason: &str) -> Vec<u8> {
    let mut bytes = [&[0; HEADER_BYTES], reason.as_bytes()].concat();
    write_header(ERROR_MAGIC, &mut bytes);
    bytes
}

impl BackupFormat {
    pub(crate) fn filter(self) -> Filter {
        match self {
            BackupFormat::Strings => Filter::default(),
            BackupFormat::Spaces | BackupFormat::Continuous => Filter::all(Spaces::All),
        }
    }
}

impl Block {
    /// Allocates once, because a block can contain the largest value.
    pub fn encode(&self) -> Vec<u8> {
        let length = borsh::object_length(self).expect("lengths are below 4 GiB");
        let mut bytes = Vec::with_capacity(HEADER_BYTES + length);
        bytes.put_bytes(0, HEADER_BYTES);
        self.serialize(&mut bytes).expect("a buffer in memory accepts all bytes");
        let magic = match self.format {
            BackupFormat::Strings => STRINGS_MAGIC,
            BackupFormat::Spaces => SPACES_MAGIC,
            BackupFormat::Continuous => CONTINUOUS_MAGIC,
        };
        write_header(magic, &mut bytes);
        bytes
    }

    fn is_plausible(&self) -> bool {
        (1..=SLOT_COUNT).contains(&self.ranges_total)
            && self.number < u64::MAX
            && self.discarded.iter().all(|range| *range < self.ranges_total)
            && self.changes.iter().all(|change| change.version <= VERSION_MAX)
    }
}

impl Sequel {
    /// The id from which any node can continue.
    pub fn id(&self) -> Option<&[u8]> {
        match self {
            Sequel::More { id, .. } | Sequel::Point { id, .. } => Some(id),
            Sequel::End(_) => None,
        }
    }
}

impl BlockReader {
    /// For a part of a continuous backup, whose first block can have any number.
    pub fn for_part() -> BlockReader {
        BlockReader { begins_anywhere: true, ..BlockReader::default() }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The bytes after the last complete block.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.buffer
    }

    /// Drops an incomplete block, before another node sends it again.
    pub fn drop_rest(&mut self) {
        self.buffer.clear();
    }

    /// The next block and its bytes, if it is complete.
    ///
    /// # Errors
    /// If it is not the next block of this backup.
    pub fn next_block(&mut self) -> Result<Option<(Block, Bytes)>, BlockError> {
        let Some(mut header) = self.buffer.get(..HEADER_BYTES) else { return Ok(None) };
        let magic = header.get_u64_le();
        let length = header.get_u32_le() as usize;
        let checksum = header.get_u64_le();
        let damaged = BlockError::Damaged(self.blocks + 1);
        if ![STRINGS_MAGIC, SPACES_MAGIC, CONTINUOUS_MAGIC, ERROR_MAGIC]
            .contains(&magic.to_le_bytes())
        {
            return Err(if self.blocks == 0 { BlockError::Foreign } else { damaged });
        }
        if length > BLOCK_BYTES_MAX || self.end.is_some() {
            return Err(damaged);
        }
        if self.buffer.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        let bytes = self.buffer.split_to(HEADER_BYTES + length).freeze();
        let body = &bytes[HEADER_BYTES..];
        if xxh3_64_with_seed(body, magic) != checksum {
            return Err(damaged);
        }
        if magic.to_le_bytes() == ERROR_MAGIC {
            return Err(BlockError::Failed(String::from_utf8_lossy(body).into_owned()));
        }
        let Ok(mut block) = borsh::from_slice::<Block>(body) else { return Err(damaged) };
        block.format = match magic.to_le_bytes() {
            SPACES_MAGIC => BackupFormat::Spaces,
            CONTINUOUS_MAGIC => BackupFormat::Continuous,
            _ => BackupFormat::Strings,
        };
        if self.begins_anywhere && self.backup.is_none() {
            self.blocks = block.number.saturating_sub(1);
        }
        let is_same_backup = self.backup.is_none_or(|backup| backup == block.backup);
        if !is_same_backup || block.number != self.blocks + 1 || !block.is_plausible() {
            return Err(damaged);
        }
        self.backup = Some(block.backup);
        self.blocks = block.number;
        if let Sequel::End(end) = &block.sequel {
            self.end = Some(end.clone());
        }
        Ok(Some((block, bytes)))
    }

    /// Call this at the end of the input.
    ///
    /// # Errors
    /// If that is not the end of the backup.
    pub fn finish(&self) -> Result<End, BlockError> {
        let end = self.end.clone().ok_or(BlockError::Incomplete(self.blocks))?;
        if self.buffer.is_empty() { Ok(end) } else { Err(BlockError::Damaged(self.blocks + 1)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(backup: u64, number: u64) -> Vec<u8> {
        let end =
            End { point: Timestamp(1), keys: KeyCount::default(), positions: vec![Position(2)] };
        let sequel =
            if number == 3 { Sequel::End(end) } else { Sequel::More { id: vec![1], keys: 0 } };
        Block {
            format: BackupFormat::Spaces,
            backup,
            number,
            ranges_total: 1,
            discarded: Vec::new(),
            changes: Vec::new(),
            sequel,
        }
        .encode()
    }

    fn verify(file: &[u8]) -> Result<End, BlockError> {
        let mut reader = BlockReader::default();
        reader.push(file);
        while reader.next_block()?.is_some() {}
        reader.finish()
    }

    #[test]
    fn each_flipped_bit_and_each_cut_is_found() {
        let file = [1, 2, 3].map(|number| block(7, number)).concat();
        assert!(verify(&file).is_ok());
        for bit in 0..8 * file.len() {
            let mut flipped = file.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(verify(&flipped).is_err() && verify(&file[..bit / 8]).is_err(), "{bit}");
        }
    }

    #[test]
    fn missing_and_foreign_blocks_are_found() {
        assert_eq!(verify(&[block(7, 1), block(7, 3)].concat()), Err(BlockError::Damaged(2)));
        assert_eq!(
            verify(&[block(7, 1), block(8, 2), block(7, 3)].concat()),
            Err(BlockError::Damaged(2))
        );
    }
}
