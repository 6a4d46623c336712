//! Where each format of segments puts the bytes of a batch. All offsets are those in the file.

use super::sector::{self, CONTENT_BYTES};
use super::segment::{ALIGNMENT, BATCH_HEADER_BYTES};
use crate::disk::SECTOR_BYTES;

/// The kernel writes whole pages, and so do most disks.
pub(super) const PAGE_BYTES: u32 = 4 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Format {
    /// Batches follow each other directly.
    Plain = 1,
    /// Each batch has its own [`sector`]s. After a sync, the next batch starts a new page.
    Sectors = 2,
}

impl Format {
    pub(super) const NEWEST: Format = Format::Sectors;
    pub(super) const ALL: [Format; 2] = [Format::Plain, Format::Sectors];

    pub(super) fn from_number(number: u32) -> Option<Format> {
        Format::ALL.into_iter().find(|format| *format as u32 == number)
    }

    /// Batches end at multiples of this.
    pub(super) fn alignment(self) -> u32 {
        match self {
            Format::Plain => ALIGNMENT,
            Format::Sectors => SECTOR_BYTES as u32,
        }
    }

    /// The bytes of the file that a batch of `length` bytes takes at `offset`.
    pub(super) fn stored_len(self, offset: u32, length: u32) -> u32 {
        if self == Format::Plain {
            return length;
        }
        let before = offset as usize % SECTOR_BYTES;
        let sectors = (before + length as usize).div_ceil(CONTENT_BYTES);
        u32::try_from(sectors * SECTOR_BYTES - before).unwrap_or(u32::MAX)
    }

    /// Where the next batch starts if the log is synced up to its `end`.
    pub(super) fn start_after_sync(self, end: u32) -> u32 {
        match self {
            Format::Plain => end,
            Format::Sectors => end.next_multiple_of(PAGE_BYTES),
        }
    }

    /// Reserved at the end of a segment for the start of a run, and for a seal.
    pub(super) fn closing_bytes(self) -> u32 {
        match self {
            Format::Plain => 2 * BATCH_HEADER_BYTES,
            Format::Sectors => PAGE_BYTES,
        }
    }

    /// Reserved before that for batches without entries, in case the disk is full.
    pub(super) fn reserve_bytes(self, segment_bytes: u64) -> u32 {
        let part = (segment_bytes / 32) as u32;
        match self {
            Format::Plain => part.min(1 << 20),
            Format::Sectors => part.clamp(PAGE_BYTES, 2 << 20),
        }
    }

    /// Turns `buffer` into the bytes to store at `offset`.
    pub(super) fn encode(self, buffer: &mut Vec<u8>, offset: u32) {
        if self == Format::Sectors {
            sector::encode(buffer, offset);
        }
    }

    /// Extends the bytes to store at `offset` to `length`, with unused space.
    pub(super) fn pad(self, buffer: &mut Vec<u8>, offset: u32, length: usize) {
        match self {
            Format::Plain => buffer.resize(length, 0),
            Format::Sectors => sector::pad(buffer, offset, length),
        }
    }
}
