//! The rows that tie the segments of an index together: its manifest, and the home of each key.

use crate::segment::{RowSource, Segment};
use crate::stop::{Stop, Valid};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::index::{IndexCounts, IndexPart};
use std::ops::Range;

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Manifest {
    /// In the order of their batches.
    pub(crate) segments: Vec<Segment>,
    /// Of the next batch or merge.
    next_number: u64,
    /// The numbers of the neighbors that are being merged.
    pub(super) merging: Vec<u64>,
    /// What that merge has written.
    pub(super) merged_bytes: u64,
    /// The segments whose rows are still to delete: their numbers and their bytes.
    pub(super) garbage: Vec<(u64, u64)>,
}

/// Leads from a key to its live entry. No merge changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Home {
    pub(crate) batch: u64,
    pub(super) words: u32,
    pub(super) is_rejected: bool,
    /// See [`crate::entry::Entry::digest`].
    pub(super) digest: u128,
}

pub(super) fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(value).expect("lengths are below 4 GiB")
}

impl Manifest {
    pub(super) const ROW: [u8; 2] = [IndexPart::Manifest as u8, 0];

    /// It must agree with the counts in the state of its index.
    pub(crate) fn read(source: &impl RowSource, counts: IndexCounts) -> Result<Manifest, Stop> {
        let manifest = match source.get(&Manifest::ROW)? {
            Some(row) => borsh::from_slice::<Manifest>(&row).ok().valid()?,
            None => Manifest::default(),
        };
        let segments = &manifest.segments;
        let live = || segments.iter().map(|segment| segment.live() as u64).sum::<u64>();
        let is_valid = segments.iter().all(Segment::is_valid)
            && segments.is_sorted_by(|a, b| a.first_batch < b.first_batch)
            && live() == counts.entries();
        is_valid.then_some(manifest).valid()
    }

    pub(super) fn take_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        number
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// The position of the segment with the entry.
    pub(crate) fn position_of(&self, home: Home) -> Result<usize, Stop> {
        let later = self.segments.partition_point(|segment| segment.first_batch <= home.batch);
        later.checked_sub(1).valid()
    }

    /// No other live entry is of these batches.
    pub(crate) fn batches_of(&self, position: usize) -> Range<u64> {
        let end = self.segments.get(position + 1).map_or(u64::MAX, |next| next.first_batch);
        self.segments[position].first_batch..end
    }

    /// Turns the segments without a live entry into garbage, unless a merge reads them.
    pub(super) fn drop_empty_segments(&mut self) {
        let is_empty = |one: &mut Segment| one.live() == 0 && !self.merging.contains(&one.number);
        let empty = self.segments.extract_if(.., is_empty);
        self.garbage.extend(empty.map(|segment| (segment.number, segment.bytes)));
    }

    /// About the bytes that no live entry needs.
    pub(super) fn stale_bytes(&self) -> u64 {
        let dead = self.segments.iter().map(|segment| segment.bytes - segment.live_bytes());
        let garbage = self.garbage.iter().map(|(_, bytes)| *bytes);
        dead.chain(garbage).fold(self.merged_bytes, u64::saturating_add)
    }
}

impl Home {
    pub(super) fn row(key: &[u8]) -> Vec<u8> {
        [&[IndexPart::Homes as u8], key].concat()
    }

    /// `None` if the key has no entry.
    pub(crate) fn read(source: &impl RowSource, key: &[u8]) -> Result<Option<Home>, Stop> {
        source.get(&Home::row(key))?.map(|row| borsh::from_slice(&row).ok().valid()).transpose()
    }

    /// The count that includes its key.
    pub(super) fn count_in(self, counts: &mut IndexCounts) -> &mut u64 {
        if self.is_rejected { &mut counts.rejected } else { &mut counts.listed }
    }
}
