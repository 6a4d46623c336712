//! Key ranges in which scans have found only tombstones. Later scans jump over them.
//!
//! A tombstone stays until a merge or a search for garbage reaches it, which may take days.
//! Until then, each scan of a queue would read all keys that were ever deleted from it.

use super::lock;
use lsm_tree::UserKey;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Mutex;

/// Reading fewer tombstones is cheaper than a new search in all runs.
const TOMBSTONES_MIN: usize = 128;
/// With more gaps, all are dropped. Scans find those again that still matter.
const GAPS_MAX: usize = 2048;

/// The start (inclusive) and end (exclusive) of each gap. Gaps neither overlap nor touch. They
/// belong to the lists of tables between two checkpoints, which all have the same rows.
#[derive(Debug, Default)]
pub(super) struct Gaps(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// The keys from `from` (inclusive) to `to` (exclusive).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from: Vec<u8>,
    pub(super) to: Vec<u8>,
}

/// Tombstones that a scan has read without a row between them.
#[derive(Default)]
pub(super) struct Streak {
    first: Option<UserKey>,
    last: Option<UserKey>,
    count: usize,
}

impl Gaps {
    /// Removes the next part without gaps from the span of a scan, and returns it.
    pub(super) fn take_part(&self, rest: &mut Span, direction: Direction) -> Option<Span> {
        let gaps = lock(&self.0);
        let mut part = rest.clone();
        let last_before = |bound| gaps.range::<[u8], _>((Unbounded, bound)).next_back();
        if let Some((_, end)) = last_before(Included(&rest.from[..]))
            && *end > part.from
        {
            part.from.clone_from(end);
        }
        if let Some((start, end)) = last_before(Excluded(&rest.to[..]))
            && *end >= part.to
        {
            part.to.clone_from(start);
        }
        if part.from >= part.to {
            return None;
        }
        let mut inside = gaps.range::<Vec<u8>, _>(&part.from..&part.to);
        match direction {
            Direction::Forward => {
                if let Some((start, _)) = inside.next() {
                    part.to.clone_from(start);
                }
                rest.from.clone_from(&part.to);
            }
            Direction::Backward => {
                if let Some((_, end)) = inside.next_back() {
                    part.from.clone_from(end);
                }
                rest.to.clone_from(&part.from);
            }
        }
        Some(part)
    }

    fn insert(&self, Span { mut from, mut to }: Span) {
        let mut gaps = lock(&self.0);
        if gaps.len() >= GAPS_MAX {
            gaps.clear();
        }
        // Concurrent scans may find overlapping gaps.
        while let Some((start, end)) = gaps.range::<Vec<u8>, _>(..=&to).next_back()
            && *end >= from
        {
            let start = start.clone();
            to = to.max(end.clone());
            gaps.remove(&start);
            from = from.min(start);
        }
        gaps.insert(from, to);
    }
}

impl Streak {
    pub(super) fn add(&mut self, key: UserKey) {
        self.count += 1;
        if self.first.is_none() {
            self.first = Some(key);
        } else {
            self.last = Some(key);
        }
    }

    /// Records the streak as a gap if it is long, and begins a new one.
    pub(super) fn end(&mut self, gaps: &Gaps) {
        if let Streak { first: Some(first), last: Some(last), count: TOMBSTONES_MIN.. } =
            std::mem::take(self)
        {
            let (lowest, highest) = if first < last { (first, last) } else { (last, first) };
            gaps.insert(Span { from: lowest.to_vec(), to: [&*highest, &[0]].concat() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    fn keys(span: &Span) -> std::ops::Range<u8> {
        span.from[0]..span.to[0]
    }

    #[test]
    fn parts_have_exactly_the_keys_outside_the_gaps() {
        let mut rng = Rng::new(1);
        let mut draw = |length_max| {
            let from = rng.below(30) as u8;
            Span { from: vec![from], to: vec![from + rng.between(1, length_max) as u8] }
        };
        for _ in 0..2_000 {
            let gaps = Gaps::default();
            let scanned = draw(30);
            let mut expected: Vec<u8> = keys(&scanned).collect();
            for _ in 0..5 {
                let gap = draw(6);
                expected.retain(|key| !keys(&gap).contains(key));
                gaps.insert(gap);
            }
            for direction in [Direction::Forward, Direction::Backward] {
                let mut rest = scanned.clone();
                let parts = std::iter::from_fn(|| gaps.take_part(&mut rest, direction));
                let mut parts: Vec<Span> = parts.take(10).collect();
                if direction == Direction::Backward {
                    parts.reverse();
                }
                assert_eq!(parts.iter().flat_map(keys).collect::<Vec<_>>(), expected, "{gaps:?}");
            }
        }
    }

    #[test]
    fn number_of_gaps_is_limited() {
        let gaps = Gaps::default();
        let key = |number: usize| number.to_be_bytes().to_vec();
        for number in 0..=GAPS_MAX {
            gaps.insert(Span { from: key(2 * number), to: key(2 * number + 1) });
        }
        assert!(lock(&gaps.0).len() <= GAPS_MAX);
    }
}
