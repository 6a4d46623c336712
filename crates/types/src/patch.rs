//! The changed ranges of a value whose other bytes stay in their places, such as a bitmap.

use crate::edit::common_prefix;
use crate::pieces::{LENGTH_MAX, Piece};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Bytes, BytesMut};

/// Ranges begin at multiples of this, so each is longer than its own header.
const BLOCK_BYTES: usize = 16;
/// The memory of a patch or a range, besides its bytes.
const OVERHEAD_BYTES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Patch {
    /// The new value begins with so many bytes of the old one. Zeros follow.
    pub kept: u32,
    pub length: u32,
    /// Offsets, and the bytes that are then written there.
    ranges: Vec<(u32, Bytes)>,
}

impl Patch {
    /// Leaves a value as it is.
    pub fn keeping(value: &[u8]) -> Patch {
        Patch { kept: value.len() as u32, length: value.len() as u32, ranges: Vec::new() }
    }

    /// Turns `old` into `new`. `None` if more than `bytes_max` differ.
    pub fn between(old: &[u8], new: &Bytes, bytes_max: usize) -> Option<Patch> {
        let kept = old.len().min(new.len());
        let mut changed: Vec<std::ops::Range<usize>> = Vec::new();
        let mut bytes_left = bytes_max;
        let mut next = 0;
        while next < new.len() {
            let start = next;
            let end = new.len().min(start + BLOCK_BYTES);
            next = end;
            let block = &new[start..end];
            let added = block.strip_prefix(&old[start.min(kept)..end.min(kept)]);
            if added.is_some_and(|added| added.iter().all(|byte| *byte == 0)) {
                let rest = end.min(kept)..kept;
                next += common_prefix(&old[rest.clone()], &new[rest]) / BLOCK_BYTES * BLOCK_BYTES;
                continue;
            }
            bytes_left = bytes_left.checked_sub(block.len())?;
            match changed.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => changed.push(start..end),
            }
        }
        let ranges = changed.into_iter().map(|range| (range.start as u32, new.slice(range)));
        Some(Patch { kept: kept as u32, length: new.len() as u32, ranges: ranges.collect() })
    }

    /// A copy that does not keep the new value in memory.
    pub fn unshared(mut self) -> Patch {
        for (_, bytes) in &mut self.ranges {
            *bytes = Bytes::copy_from_slice(bytes);
        }
        self
    }

    /// The bytes of its ranges, and the zeros that it appends.
    pub fn written_bytes(&self) -> usize {
        self.range_bytes() + self.length.saturating_sub(self.kept) as usize
    }

    pub fn memory_bytes(&self) -> usize {
        self.range_bytes() + (1 + self.ranges.len()) * OVERHEAD_BYTES
    }

    fn range_bytes(&self) -> usize {
        self.ranges.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    pub fn keeps_value(&self) -> bool {
        self.ranges.is_empty() && self.kept == self.length
    }

    /// Whether it can be applied to a value of this length.
    pub fn fits(&self, old_bytes: usize) -> bool {
        let is_inside =
            |(offset, bytes): &(u32, Bytes)| *offset as usize + bytes.len() <= self.length as usize;
        self.kept as usize <= old_bytes
            && self.length <= LENGTH_MAX
            && self.ranges.iter().all(is_inside)
    }

    /// `None` if it was not made for a value of this length.
    pub(crate) fn pieces(&self, old_bytes: usize) -> Option<Vec<Piece>> {
        let is_ordered = self.ranges.is_sorted_by(|a, b| a.0 as usize + a.1.len() <= b.0 as usize);
        let ranges = self.ranges.iter().map(|(offset, bytes)| (*offset as usize, bytes.clone()));
        (self.fits(old_bytes) && is_ordered)
            .then(|| Piece::in_place(self.kept as usize, self.length as usize, ranges))
    }

    /// `None` if it was not made for such a value.
    pub(crate) fn apply(&self, old: &[u8]) -> Option<Bytes> {
        if !self.fits(old.len()) {
            return None;
        }
        let mut value = BytesMut::with_capacity(self.length as usize);
        value.extend_from_slice(&old[..self.kept as usize]);
        self.apply_in_place(&mut value);
        Some(value.freeze())
    }

    /// It must [fit](Patch::fits) the value.
    pub fn apply_in_place(&self, value: &mut BytesMut) {
        value.truncate(self.kept as usize);
        value.resize(self.length as usize, 0);
        for (offset, bytes) in &self.ranges {
            value[*offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Edit, Lifetime, Rng, Tag};

    #[test]
    fn patch_turns_any_value_into_any_other() {
        let mut rng = Rng::new(1);
        for _ in 0..2_000 {
            let old = Vec::from_iter((0..rng.below(200)).map(|_| rng.below(3) as u8));
            let mut new = old.clone();
            new.resize(rng.between(1, 200) as usize, 0);
            let changes = rng.below(5) as usize;
            for _ in 0..changes {
                let at = rng.below(new.len() as u64) as usize;
                new[at] ^= 1;
            }
            let new = Bytes::from(new);
            let patch = Patch::between(&old, &new, changes * BLOCK_BYTES).expect("few changes");
            let mut buffer = BytesMut::from(&old[..]);
            patch.apply_in_place(&mut buffer);
            assert_eq!(buffer, new);
            assert_eq!(patch.apply(&old), Some(new));
        }
    }

    #[test]
    fn patch_keeps_its_bytes_and_needs_its_old_value() {
        let patch = Patch::between(b"ab", &"axc".into(), 3).expect("three bytes");
        assert_eq!(patch.apply(b"a"), None);
        assert_eq!(Patch { length: 2, ..patch.clone() }.apply(b"ab"), None);
        let bytes = b"\x08\x02\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0\x03\0\0\0axc";
        assert_eq!(borsh::to_vec(&Edit::Amend(patch.clone())).unwrap(), bytes);
        let edit = Edit::Patch { tag: Tag::STRING, patch, lifetime: Lifetime::Clear };
        let bytes = b"\x07\0\x02\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0\x03\0\0\0axc\x01";
        assert_eq!(borsh::to_vec(&edit).unwrap(), bytes);
    }
}
