//! Some ids of one segment, in at most 8 KiB.

use std::ops::Range;

/// Invariant: no bit from `len` on is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bitmap {
    words: Vec<u64>,
    len: usize,
}

impl Bitmap {
    pub(crate) fn none(len: usize) -> Bitmap {
        Bitmap { words: vec![0; len.div_ceil(64)], len }
    }

    pub(crate) fn all(len: usize) -> Bitmap {
        let mut all = Bitmap { words: vec![u64::MAX; len.div_ceil(64)], len };
        all.keep_below(len);
        all
    }

    pub(crate) fn of(len: usize, ids: impl IntoIterator<Item = usize>) -> Bitmap {
        let mut bitmap = Bitmap::none(len);
        for id in ids {
            bitmap.insert(id);
        }
        bitmap
    }

    /// An empty one for the same segment.
    pub(crate) fn cleared(&self) -> Bitmap {
        Bitmap::none(self.len)
    }

    /// `None` if the bytes do not fit a segment of this length.
    pub(crate) fn decode(len: usize, bytes: &[u8]) -> Option<Bitmap> {
        let (words, []) = bytes.as_chunks() else { return None };
        let words = Vec::from_iter(words.iter().map(|word| u64::from_le_bytes(*word)));
        let has_surplus = !len.is_multiple_of(64) && words.last()? >> (len % 64) != 0;
        (words.len() == len.div_ceil(64) && !has_surplus).then_some(Bitmap { words, len })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    #[inline]
    pub(crate) fn contains(&self, id: usize) -> bool {
        self.words[id / 64] >> (id % 64) & 1 == 1
    }

    #[inline]
    pub(crate) fn insert(&mut self, id: usize) {
        assert!(id < self.len, "the id is in the segment");
        self.words[id / 64] |= 1 << (id % 64);
    }

    pub(crate) fn count(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    pub(crate) fn add(&mut self, other: &Bitmap) {
        self.combine(other, |own, other| own | other);
    }

    pub(crate) fn keep(&mut self, other: &Bitmap) {
        self.combine(other, |own, other| own & other);
    }

    pub(crate) fn remove(&mut self, other: &Bitmap) {
        self.combine(other, |own, other| own & !other);
    }

    pub(crate) fn keep_below(&mut self, end: usize) {
        if let Some((partial, later)) = self.words_from(end).split_first_mut() {
            *partial &= (1 << (end % 64)) - 1;
            later.fill(0);
        }
    }

    pub(crate) fn keep_from(&mut self, start: usize) {
        let whole_words = self.words.len().min(start / 64);
        self.words[..whole_words].fill(0);
        if let Some(partial) = self.words.get_mut(start / 64) {
            *partial &= u64::MAX << (start % 64);
        }
    }

    /// In ascending order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = usize> {
        let (mut next_word, mut bits) = (0, 0u64);
        std::iter::from_fn(move || {
            while bits == 0 {
                bits = *self.words.get(next_word)?;
                next_word += 1;
            }
            let id = 64 * (next_word - 1) + bits.trailing_zeros() as usize;
            bits &= bits - 1;
            Some(id)
        })
    }

    /// Like [`Bitmap::ids`] within a range, but quicker. It ends with the first `None`.
    #[inline(always)]
    pub(crate) fn try_for_each_in(
        &self,
        range: Range<usize>,
        mut visit: impl FnMut(usize) -> Option<()>,
    ) -> Option<()> {
        for (start, mut bits) in self.words_in(range) {
            while bits != 0 {
                visit(start + bits.trailing_zeros() as usize)?;
                bits &= bits - 1;
            }
        }
        Some(())
    }

    pub(crate) fn has_any_in(&self, range: Range<usize>) -> bool {
        self.words_in(range).any(|(_, bits)| bits != 0)
    }

    /// For each id of the segment: 0 if it is not among these, and otherwise its place from 1 on.
    pub(crate) fn places(&self) -> Vec<u32> {
        let mut places = vec![0; self.len];
        let mut place = 0;
        self.try_for_each_in(0..self.len, |id| {
            place += 1;
            places[id] = place;
            Some(())
        });
        places
    }

    /// The first id of each word, and its bits within the range.
    #[inline(always)]
    fn words_in(&self, range: Range<usize>) -> impl Iterator<Item = (usize, u64)> {
        let numbers = range.start / 64..range.end.div_ceil(64);
        self.words[numbers.clone()].iter().zip(numbers).map(move |(word, number)| {
            let start = 64 * number;
            let from_start = u64::MAX << range.start.saturating_sub(start);
            let before_end = u64::MAX >> (start + 64).saturating_sub(range.end);
            (start, word & from_start & before_end)
        })
    }

    fn words_from(&mut self, id: usize) -> &mut [u64] {
        self.words.get_mut(id / 64..).unwrap_or_default()
    }

    fn combine(&mut self, other: &Bitmap, combine: impl Fn(u64, u64) -> u64) {
        assert_eq!(self.len, other.len, "both belong to one segment");
        for (own, other) in self.words.iter_mut().zip(&other.words) {
            *own = combine(*own, *other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_and_places_agree_with_lists_at_the_ends_of_words() {
        for len in [0, 1, 63, 64, 65, 128, 130] {
            for cut in 0..len + 70 {
                let (mut below, mut from) = (Bitmap::all(len), Bitmap::all(len));
                below.keep_below(cut);
                from.keep_from(cut);
                assert!(below.ids().eq(0..cut.min(len)) && from.ids().eq(cut..len));
                let places = (0..len).map(|id| (id + 1).saturating_sub(cut) as u32);
                assert!(from.places().into_iter().eq(places));
                assert_eq!(from.has_any_in(0..len / 2), cut < len / 2);
                assert_eq!(below.has_any_in(len / 2..len), cut.min(len) > len / 2);
                assert_eq!(Bitmap::decode(len, &from.encode()), Some(from));
            }
            assert_eq!(Bitmap::decode(len, &Bitmap::all(len + 1).encode()), None);
        }
    }
}
