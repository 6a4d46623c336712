//! Some ids of one segment, in at most 8 KiB.

use std::ops::Range;

/// Invariant: no bit from `len` on is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bitmap {
    words: Vec<u64>,
    len: usize,
}

/// Numbers the ids of a bitmap in ascending order, from 0.
pub(crate) struct Places<'a> {
    ids: &'a Bitmap,
    /// For each word, the ids in all earlier ones.
    before_words: Vec<u32>,
}

/// The baseline of x86-64 lacks an instruction for this.
#[multiversion::multiversion(targets("x86_64+avx2+popcnt"))]
fn count_ones(words: &[u64]) -> usize {
    words.iter().map(|word| word.count_ones() as usize).sum()
}

/// How many bits of the word are set below this one.
#[inline(always)]
pub(super) fn ones_below(word: u64, bit: u32) -> usize {
    (word & !(u64::MAX << bit)).count_ones() as usize
}

impl Places<'_> {
    pub(crate) fn segment_len(&self) -> usize {
        self.ids.len
    }

    /// For each 64 ids: their bits, and the first place among them.
    #[inline(always)]
    pub(super) fn words(&self) -> impl Iterator<Item = (u64, usize)> {
        self.ids.words.iter().zip(&self.before_words).map(|(word, first)| (*word, *first as usize))
    }

    /// Whether the id is among them, and the place that it has or would have.
    #[inline(always)]
    pub(super) fn of(&self, id: usize) -> (bool, usize) {
        let (word, bit) = (self.ids.words[id / 64], (id % 64) as u32);
        (word >> bit & 1 == 1, self.before_words[id / 64] as usize + ones_below(word, bit))
    }

    /// The place must exist.
    pub(crate) fn id_at(&self, place: usize) -> usize {
        let number = self.before_words.partition_point(|first| *first as usize <= place) - 1;
        let mut bits = self.ids.words[number];
        for _ in self.before_words[number] as usize..place {
            bits &= bits - 1;
        }
        assert_ne!(bits, 0, "the place exists");
        64 * number + bits.trailing_zeros() as usize
    }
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

    pub(crate) fn segment_len(&self) -> usize {
        self.len
    }

    pub(crate) fn count(&self) -> usize {
        count_ones(&self.words)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    pub(crate) fn has_all(&self, other: &Bitmap) -> bool {
        self.words.iter().zip(&other.words).all(|(own, other)| other & !own == 0)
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

    pub(crate) fn places(&self) -> Places<'_> {
        let mut count = 0;
        let add = |word: &u64| {
            let before = count;
            count += word.count_ones();
            before
        };
        Places { ids: self, before_words: self.words.iter().map(add).collect() }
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
                let places = from.places();
                assert!((0..len).all(|id| places.of(id) == (id >= cut, id.saturating_sub(cut))));
                assert!((0..from.count()).map(|place| places.id_at(place)).eq(cut..len));
                assert_eq!(from.has_any_in(0..len / 2), cut < len / 2);
                assert_eq!(below.has_any_in(len / 2..len), cut.min(len) > len / 2);
                assert_eq!(Bitmap::decode(len, &from.encode()), Some(from));
            }
            assert_eq!(Bitmap::decode(len, &Bitmap::all(len + 1).encode()), None);
        }
    }
}
