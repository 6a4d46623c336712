//! The changed ranges of a value whose other bytes stay in their places, such as a bitmap.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

/// Ranges begin at multiples of this, so each is longer than its own header.
const BLOCK_BYTES: usize = 16;
/// Above any value.
const LENGTH_MAX: u32 = 65 << 20;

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
        for (start, block) in (0..).step_by(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES)) {
            let end = start + block.len();
            let added = block.strip_prefix(&old[start.min(kept)..end.min(kept)]);
            if added.is_some_and(|added| added.iter().all(|byte| *byte == 0)) {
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

    pub fn keeps_value(&self) -> bool {
        self.ranges.is_empty() && self.kept == self.length
    }

    /// `None` if it was not made for such a value.
    pub(crate) fn apply(&self, old: &[u8]) -> Option<Bytes> {
        let kept = old.get(..self.kept as usize).filter(|_| self.length <= LENGTH_MAX)?;
        let mut value = Vec::with_capacity(self.length as usize);
        value.extend_from_slice(kept);
        value.resize(self.length as usize, 0);
        for (offset, bytes) in &self.ranges {
            value.get_mut(*offset as usize..)?.get_mut(..bytes.len())?.copy_from_slice(bytes);
        }
        Some(value.into())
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
            assert_eq!(patch.apply(&old), Some(new));
        }
    }

    #[test]
    fn patch_keeps_its_bytes_and_needs_its_old_value() {
        let patch = Patch::between(b"ab", &"axc".into(), 3).expect("three bytes");
        assert_eq!(patch.apply(b"a"), None);
        let edit = Edit::Patch { tag: Tag::STRING, patch, lifetime: Lifetime::Clear };
        let bytes = b"\x07\0\x02\0\0\0\x03\0\0\0\x01\0\0\0\0\0\0\0\x03\0\0\0axc\x01";
        assert_eq!(borsh::to_vec(&edit).unwrap(), bytes);
    }
}
