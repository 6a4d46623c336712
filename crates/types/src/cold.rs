//! Sorting and collecting off the request path, with little code (decision 61).
//!
//! The standard library compiles 5 kB for each call of a sort, and for each `collect()` into a
//! `BTreeMap` or a `BTreeSet`.

use std::cmp::Ordering;

/// Stable sorts that share their code. They allocate, and are slower than those of a slice.
pub trait ColdSort<T> {
    fn cold_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    fn cold_sort_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.cold_sort_by(|a, b| key(a).cmp(&key(b)));
    }
}

pub trait ColdCollect: Iterator + Sized {
    /// Inserts the items one by one, so it needs no sort.
    fn cold_collect<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> ColdCollect for I {}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        let mut ranks = rank(self.len(), &|a, b| compare(&self[a], &self[b]));
        for place in 0..self.len() {
            // Each swap moves one item to its final place.
            while ranks[place] != place {
                let target = ranks[place];
                self.swap(place, target);
                ranks.swap(place, target);
            }
        }
    }
}

/// The place of each item after the sort.
fn rank(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order = Vec::from_iter(0..count);
    order.sort_by(|a, b| compare(*a, *b));
    let mut ranks = vec![0; count];
    for (rank, item) in order.into_iter().enumerate() {
        ranks[item] = rank;
    }
    ranks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    #[test]
    fn cold_sort_matches_the_stable_sort() {
        let mut rng = Rng::new(1);
        for count in 0..100 {
            let mut items: Vec<_> = (0..count).map(|place| (rng.below(9), place)).collect();
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| *key);
            items.cold_sort_by_key(|(key, _)| *key);
            assert_eq!(items, expected);
        }
    }
}
