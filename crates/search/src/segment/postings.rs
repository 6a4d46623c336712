//! The ids that have one term, and how often each has it.
//!
//! A list begins with twice the length of its ids, plus one if they are a bitmap. Otherwise each
//! is the number of ids that it skips. The counts follow, unless all are 1.

use super::bitmap::ones_below;
use super::{Bitmap, Places, varint};

/// With more than this share of all ids, a bitmap is shorter than gaps.
const BITMAP_DIVISOR: usize = 8;

#[derive(Clone, Copy)]
pub(crate) struct Posting<'a> {
    pub(crate) id: usize,
    pub(crate) count: usize,
    /// Only a word has them: for each count, one more than the distance from the last position.
    pub(crate) positions: &'a [u8],
}

/// The postings must be in the order of their ids. The segment has `len` ids.
pub(crate) fn encode(postings: &[Posting], len: usize, out: &mut Vec<u8>) {
    let start = out.len();
    let is_bitmap = postings.len() > (len / BITMAP_DIVISOR).max(8);
    if is_bitmap {
        out.extend(Bitmap::of(len, postings.iter().map(|posting| posting.id)).encode());
    } else {
        let mut next = 0;
        for posting in postings {
            varint::push(out, posting.id - next);
            next = posting.id + 1;
        }
    }
    let id_bytes = out.len() - start;
    varint::push(out, 2 * id_bytes + usize::from(is_bitmap));
    out[start..].rotate_left(id_bytes);
    if postings.iter().any(|posting| posting.count > 1) {
        for posting in postings {
            varint::push(out, posting.count);
        }
    }
}

/// Visits each id with its count. `None` if the list is invalid, or if `visit` returns that.
#[inline(always)]
pub(crate) fn for_each(
    mut list: &[u8],
    len: usize,
    mut visit: impl FnMut(usize, usize) -> Option<()>,
) -> Option<()> {
    let head = varint::take(&mut list)?;
    let (mut ids, mut counts) = list.split_at_checked(head / 2)?;
    let has_counts = !counts.is_empty();
    if head % 2 == 1 {
        let visit_id = |id| visit(id, take_count(&mut counts, has_counts)?);
        return Bitmap::decode(len, ids)?.try_for_each_in(0..len, visit_id);
    }
    let mut next = 0;
    while !ids.is_empty() {
        let id = Some(next + varint::take(&mut ids)?).filter(|id| *id < len)?;
        visit(id, take_count(&mut counts, has_counts)?)?;
        next = id + 1;
    }
    Some(())
}

/// Adds each count, times the weight, to the frequency at the place of its id. The other ids
/// may add to one more frequency at the end. `None` if the list is invalid.
#[multiversion::multiversion(targets("x86_64+avx2+bmi1+bmi2+popcnt"))]
pub(crate) fn add_frequencies(
    list: &[u8],
    weight: f64,
    places: &Places<'_>,
    frequencies: &mut [f64],
) -> Option<()> {
    let Some((words, counts)) = as_bitmap_with_short_counts(list) else {
        let surplus = frequencies.len() - 1;
        return for_each(
            list,
            places.segment_len(),
            #[inline(always)]
            |id, count| {
                // A branch here would often be mispredicted.
                let (is_wanted, place) = places.of(id);
                let place = std::hint::select_unpredictable(is_wanted, place, surplus);
                frequencies[place] += weight * f64::from(count as u32);
                Some(())
            },
        );
    };
    (words.len() == places.segment_len().div_ceil(64)).then_some(())?;
    // Each count has a known position, so the other ids cost nothing.
    let mut first_count = 0;
    for (own, (wanted, first_place)) in words.iter().zip(places.words()) {
        let own = u64::from_le_bytes(*own);
        let mut both = own & wanted;
        while both != 0 {
            let bit = both.trailing_zeros();
            let count = match counts {
                [] => 1,
                _ => *counts.get(first_count + ones_below(own, bit))?,
            };
            frequencies[first_place + ones_below(wanted, bit)] += weight * f64::from(count);
            both &= both - 1;
        }
        first_count += own.count_ones() as usize;
    }
    Some(())
}

/// The words of its bitmap and its counts, if each count has at most one byte.
#[inline(always)]
fn as_bitmap_with_short_counts(mut list: &[u8]) -> Option<(&[[u8; 8]], &[u8])> {
    let head = varint::take(&mut list).filter(|head| head % 2 == 1)?;
    let (ids, counts) = list.split_at_checked(head / 2)?;
    counts.is_ascii().then_some((ids.as_chunks().0, counts))
}

#[inline(always)]
fn take_count(counts: &mut &[u8], has_counts: bool) -> Option<usize> {
    if has_counts { varint::take(counts) } else { Some(1) }
}

/// Like [`for_each`], with the positions of the same term.
pub(crate) fn for_each_posting<'a>(
    list: &[u8],
    mut all_positions: &'a [u8],
    len: usize,
    mut visit: impl FnMut(Posting<'a>),
) -> Option<()> {
    let has_positions = !all_positions.is_empty();
    for_each(list, len, |id, count| {
        let positions =
            if has_positions { varint::take_many(&mut all_positions, count)? } else { &[] };
        visit(Posting { id, count, positions });
        Some(())
    })
}

/// `None` if the list is invalid.
#[inline]
pub(crate) fn add_ids(list: &[u8], len: usize, ids: &mut Bitmap) -> Option<()> {
    let mut rest = list;
    let head = varint::take(&mut rest)?;
    let encoded = rest.get(..head / 2)?;
    if head % 2 == 1 {
        ids.add(&Bitmap::decode(len, encoded)?);
        return Some(());
    }
    let without_counts = &list[..list.len() - rest.len() + encoded.len()];
    for_each(without_counts, len, |id, _| {
        ids.insert(id);
        Some(())
    })
}

/// How many of its ids are among these. `None` if the list is invalid.
pub(crate) fn count_among(list: &[u8], ids: &Bitmap) -> Option<usize> {
    let mut count = 0;
    for_each(list, ids.segment_len(), |id, _| {
        count += usize::from(ids.contains(id));
        Some(())
    })?;
    Some(count)
}

impl Posting<'_> {
    /// In ascending order.
    pub(crate) fn positions(&self) -> impl Iterator<Item = u32> {
        let mut rest = self.positions;
        let mut position = 0u32;
        std::iter::from_fn(move || {
            let distance = (varint::take(&mut rest)? as u32).saturating_sub(1);
            position = position.saturating_add(distance);
            Some(position)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn frequencies_agree_with_the_postings_in_each_form_of_a_list() {
        let mut rng = Rng::new(1);
        for round in 0..600 {
            let len = 1 + rng.below(400) as usize;
            let count_max = [1, 127, 300][round % 3];
            let mut some_ids = || {
                let divisor = 1 << rng.below(6);
                Bitmap::of(len, (0..len).filter(|_| rng.below(divisor) == 0))
            };
            let (own, wanted) = (some_ids(), some_ids());
            let posting_of =
                |id| Posting { id, count: 1 + rng.below(count_max) as usize, positions: &[] };
            let postings = Vec::from_iter(own.ids().map(posting_of));
            let mut list = Vec::new();
            encode(&postings, len, &mut list);

            let mut frequencies = vec![0.0; wanted.count() + 1];
            add_frequencies(&list, 0.5, &wanted.places(), &mut frequencies).unwrap();
            for (id, frequency) in wanted.ids().zip(frequencies) {
                let count = postings.iter().find(|one| one.id == id).map_or(0, |one| one.count);
                assert_eq!(frequency, 0.5 * count as f64, "round {round}, id {id}");
            }
        }
    }
}
