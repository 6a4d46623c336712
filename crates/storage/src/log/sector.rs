//! The sectors of segment format 2. Each one ends with a checksum of its content and position.
//!
//! A disk writes a sector completely or not at all, and a file has only valid sectors before it
//! becomes a segment. So a power failure leaves valid sectors, old and new, and an invalid sector
//! is always damage.

use crate::disk::SECTOR_BYTES;
use std::sync::LazyLock;

/// The bytes of a sector before its checksum.
pub(super) const CONTENT_BYTES: usize = SECTOR_BYTES - size_of::<u32>();

static EMPTY_HASH: LazyLock<u32> = LazyLock::new(|| hash(&[0; CONTENT_BYTES]));

fn hash(content: &[u8]) -> u32 {
    xxhash_rust::xxh3::xxh3_64(content) as u32
}

/// The offset reveals a sector that the disk has written to the wrong place.
fn checksum(hash: u32, offset: usize) -> [u8; 4] {
    (hash ^ offset as u32).to_le_bytes()
}

/// Whether `sector` is complete, and was written for this offset of a file.
pub(super) fn is_valid(sector: &[u8], offset: usize) -> bool {
    sector
        .split_at_checked(CONTENT_BYTES)
        .is_some_and(|(content, stored)| stored == checksum(hash(content), offset))
}

/// The offsets of the invalid sectors in `bytes`, which start at `offset` of a file.
pub(super) fn invalid(bytes: &[u8], offset: u32) -> impl Iterator<Item = u32> {
    let sectors = bytes.chunks(SECTOR_BYTES).zip((offset as usize..).step_by(SECTOR_BYTES));
    sectors.filter(|(sector, at)| !is_valid(sector, *at)).map(|(_, at)| at as u32)
}

/// Turns the content of `buffer` into sectors for `offset`, in place.
pub(super) fn encode(buffer: &mut Vec<u8>, offset: u32) {
    assert!((offset as usize).is_multiple_of(SECTOR_BYTES), "{offset} is within a sector");
    let count = buffer.len().div_ceil(CONTENT_BYTES);
    buffer.resize(count * SECTOR_BYTES, 0);
    for index in (0..count).rev() {
        let content = index * CONTENT_BYTES..(index + 1) * CONTENT_BYTES;
        let at = index * SECTOR_BYTES;
        let checksum = checksum(hash(&buffer[content.clone()]), offset as usize + at);
        if content.start != at {
            buffer.copy_within(content, at);
        }
        buffer[at + CONTENT_BYTES..at + SECTOR_BYTES].copy_from_slice(&checksum);
    }
}

/// Appends empty sectors to the sectors for `offset`, as many as fit into `length` bytes in total.
pub(super) fn pad(buffer: &mut Vec<u8>, offset: u32, length: usize) {
    while buffer.len() + SECTOR_BYTES <= length {
        let checksum = checksum(*EMPTY_HASH, offset as usize + buffer.len());
        buffer.extend_from_slice(&[0; CONTENT_BYTES]);
        buffer.extend_from_slice(&checksum);
    }
}

/// `bytes` without the checksums. They start at `offset` of a file, which may be within a sector.
pub(super) fn content(bytes: &[u8], offset: u32) -> Vec<u8> {
    let first_bytes = SECTOR_BYTES - offset as usize % SECTOR_BYTES;
    let (first, rest) = bytes.split_at(first_bytes.min(bytes.len()));
    let mut content = Vec::with_capacity(bytes.len());
    for sector in std::iter::once(first).chain(rest.chunks(SECTOR_BYTES)) {
        content.extend_from_slice(&sector[..sector.len().saturating_sub(size_of::<u32>())]);
    }
    content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_of_any_length_is_read_back() {
        for length in 0..=3 * SECTOR_BYTES {
            let mut original: Vec<u8> = (0..length).map(|at| (at % 251) as u8 + 1).collect();
            let mut stored = original.clone();
            encode(&mut stored, 1024);
            pad(&mut stored, 1024, 5 * SECTOR_BYTES);
            assert_eq!(invalid(&stored, 1024).count(), 0);
            assert_eq!(invalid(&stored, 512).count(), 5);
            original.resize(5 * CONTENT_BYTES, 0);
            assert_eq!(content(&stored, 1024), original);
            assert_eq!(content(&stored[64..], 1024 + 64), original[64..]);
        }
    }

    #[test]
    fn erased_sectors_are_invalid_at_every_offset() {
        for byte in [0, 0xff] {
            let valid_at = hash(&[byte; CONTENT_BYTES]) ^ u32::from_le_bytes([byte; 4]);
            assert!(!(valid_at as usize).is_multiple_of(SECTOR_BYTES));
        }
    }
}
