//! A new value as pieces of the old one, and new bytes between them.

use crate::edit::{common_prefix, common_suffix};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use memchr::memmem;
use std::ops::Range;

/// Above any value.
pub(crate) const LENGTH_MAX: u32 = 65 << 20;
/// A search for unchanged bytes looks for so many.
const ANCHOR_BYTES: usize = 128;
/// A shorter change is not searched.
const SEARCHED_BYTES_MIN: usize = 4 * ANCHOR_BYTES;
/// Each level of the search reads both values a few times.
const DEPTH_MAX: u32 = 12;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Piece {
    Old { offset: u32, length: u32 },
    New(Bytes),
    Zeros(u32),
}

impl Piece {
    pub fn old(range: Range<usize>) -> Piece {
        Piece::Old { offset: range.start as u32, length: range.len() as u32 }
    }

    pub fn bytes(&self) -> usize {
        match self {
            Piece::Old { length, .. } | Piece::Zeros(length) => *length as usize,
            Piece::New(bytes) => bytes.len(),
        }
    }

    /// The bytes that it adds to an entry.
    pub fn sent_bytes(&self) -> usize {
        9 + if let Piece::New(bytes) = self { bytes.len() } else { 0 }
    }

    /// The length of the new value. `None` if the pieces are not for an old one of this length.
    #[inline]
    pub(crate) fn length_of(pieces: &[Piece], old_bytes: usize) -> Option<usize> {
        let mut sum = 0;
        for piece in pieces {
            if let Piece::Old { offset, length } = *piece
                && offset as usize + length as usize > old_bytes
            {
                return None;
            }
            sum += piece.bytes();
        }
        (sum <= LENGTH_MAX as usize).then_some(sum)
    }

    /// Writes ranges into the first `kept` bytes of the old value, which zeros extend to `length`.
    /// The ranges are in order, and within that length.
    pub(crate) fn in_place(
        kept: usize,
        length: usize,
        ranges: impl IntoIterator<Item = (usize, Bytes)>,
    ) -> Vec<Piece> {
        let mut pieces = Vec::with_capacity(4);
        let mut end = 0;
        for (offset, bytes) in ranges.into_iter().chain([(length, Bytes::new())]) {
            let next = offset + bytes.len();
            let zeros = (end.max(kept)..offset).len() as u32;
            let all = [Piece::old(end..offset.min(kept)), Piece::Zeros(zeros), Piece::New(bytes)];
            pieces.extend(all.into_iter().filter(|piece| piece.bytes() > 0));
            end = next;
        }
        pieces
    }

    /// Turns `old` into `new`. It finds the unchanged bytes between changes that are far apart.
    pub fn between(old: &[u8], new: &Bytes) -> Vec<Piece> {
        let mut search = Search { old, new, pieces: Vec::new() };
        search.compare(0..old.len(), 0..new.len(), 0);
        search.pieces
    }
}

struct Search<'a> {
    old: &'a [u8],
    new: &'a Bytes,
    pieces: Vec<Piece>,
}

impl Search<'_> {
    fn compare(&mut self, mut old: Range<usize>, mut new: Range<usize>, depth: u32) {
        let prefix = common_prefix(&self.old[old.clone()], &self.new[new.clone()]);
        self.keep(old.start..old.start + prefix);
        old.start += prefix;
        new.start += prefix;
        let suffix = common_suffix(&self.old[old.clone()], &self.new[new.clone()]);
        old.end -= suffix;
        new.end -= suffix;
        let is_searched = depth < DEPTH_MAX && old.len().min(new.len()) >= SEARCHED_BYTES_MIN;
        if is_searched && let Some((in_old, in_new)) = self.find_anchor(&old, &new) {
            self.compare(old.start..in_old, new.start..in_new, depth + 1);
            self.compare(in_old..old.end, in_new..new.end, depth + 1);
        } else if !new.is_empty() {
            self.pieces.push(Piece::New(self.new.slice(new)));
        }
        self.keep(old.end..old.end + suffix);
    }

    /// Where both ranges have the same bytes. Those may be repeated, so it takes the nearest ones.
    fn find_anchor(&self, old: &Range<usize>, new: &Range<usize>) -> Option<(usize, usize)> {
        let text = &self.old[old.clone()];
        [2, 1, 3].into_iter().find_map(|quarters| {
            let in_new = new.start + new.len() / 4 * quarters;
            let anchor = &self.new[in_new..in_new + ANCHOR_BYTES];
            let expected = text.len() / 4 * quarters;
            let after = memmem::find(&text[expected..], anchor);
            let from = after.map_or(0, |distance| expected.saturating_sub(distance));
            let before = memmem::rfind(&text[from..expected + ANCHOR_BYTES], anchor);
            let found = before.map(|at| from + at).or(after.map(|at| expected + at))?;
            Some((old.start + found, in_new))
        })
    }

    fn keep(&mut self, range: Range<usize>) {
        match self.pieces.last_mut() {
            Some(Piece::Old { offset, length }) if (*offset + *length) as usize == range.start => {
                *length += range.len() as u32
            }
            _ if range.is_empty() => {}
            _ => self.pieces.push(Piece::old(range)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Edit, Lifetime, Rng, Tag};

    fn apply(pieces: &[Piece], old: &[u8]) -> Vec<u8> {
        let bytes_of = |piece: &Piece| match piece {
            Piece::Old { offset, length } => old[*offset as usize..][..*length as usize].to_vec(),
            Piece::New(bytes) => bytes.to_vec(),
            Piece::Zeros(count) => vec![0; *count as usize],
        };
        pieces.iter().flat_map(bytes_of).collect()
    }

    #[test]
    fn scattered_changes_cost_only_their_own_bytes() {
        for seed in 0..200 {
            let mut rng = Rng::new(seed);
            // Items that are all alike, nearly alike, or different.
            let kinds = [1, 3, 1 << 30][seed as usize % 3];
            let item = |_| format!(r#"{{"id":{},"tags":["red","blue"]}},"#, rng.below(kinds));
            let old: Vec<u8> = (0..5_000).map(item).flat_map(String::into_bytes).collect();
            let mut new = old.clone();
            let changes = rng.between(1, 8) as usize;
            for _ in 0..changes {
                let at = rng.below(new.len() as u64 - 20) as usize;
                new.splice(at..at + rng.below(20) as usize, vec![b'#'; rng.below(20) as usize]);
            }
            let pieces = Piece::between(&old, &new.clone().into());
            assert!(apply(&pieces, &old) == new, "seed {seed}");
            let sent: usize = pieces.iter().map(Piece::sent_bytes).sum();
            assert!(sent < 1_200 * changes, "seed {seed}: {sent} bytes for {changes} changes");
        }
    }

    #[test]
    fn encoding_stays_the_same() {
        let pieces = vec![Piece::old(1..3), Piece::New("x".into()), Piece::Zeros(4)];
        let edit = Edit::Pieces { tag: Tag::STRING, pieces, lifetime: Lifetime::Clear };
        let bytes = b"\x09\0\x03\0\0\0\0\x01\0\0\0\x02\0\0\0\x01\x01\0\0\0x\x02\x04\0\0\0\x01";
        assert_eq!(borsh::to_vec(&edit).unwrap(), bytes);
    }
}
