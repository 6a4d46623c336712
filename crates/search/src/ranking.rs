//! Keeps the best matches, in a shard and over all shards.
//!
//! The order is total, because ties go by key. So the result does not depend on the shards, nor on
//! the order in which they answer.

use crate::Number;
use crate::score::Scorer;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Key, Version};
use std::cmp::Ordering;

/// A match without its content.
#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Hit {
    pub key: Key,
    /// 0 unless the search has asked for it.
    #[borsh(serialize_with = "Version::write_short", deserialize_with = "Version::read_short")]
    pub version: Version,
    pub score: f64,
    /// From the vector of `KNN`; 0 without one.
    pub distance: f64,
    /// `None` without `SORTBY`, or if the document lacks that field.
    pub sort_value: Option<SortValue>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum SortValue {
    /// Never NaN.
    Number(f64),
    String(Vec<u8>),
    /// One that no float equals. Not in [`crate::Edition::Level6`].
    LargeInteger(Number),
}

/// The last of the matches that `KNN` has chosen so far. No farther one can be a result.
#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Horizon {
    distance: f64,
    key: Key,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// The highest first.
    Score,
    /// The nearest first.
    Distance,
    Ascending,
    Descending,
}

#[derive(Debug)]
pub struct Ranking {
    order: Order,
    scorer: Scorer,
    offset: usize,
    count: usize,
    /// With `KNN`, so many matches are chosen by their distance before they are sorted.
    nearest: Option<usize>,
    horizon: Option<Horizon>,
    hits: Vec<Hit>,
    bytes: usize,
}

impl Hit {
    fn bytes(&self) -> usize {
        let sort_bytes = match &self.sort_value {
            Some(SortValue::String(string)) => string.len(),
            _ => 0,
        };
        size_of::<Hit>() + self.key.as_bytes().len() + sort_bytes
    }
}

impl SortValue {
    /// They have the order of the values.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        match self {
            SortValue::String(string) => string.clone(),
            SortValue::Number(float) => Number::of_float(*float).as_bytes().to_vec(),
            SortValue::LargeInteger(number) => number.as_bytes().to_vec(),
        }
    }

    fn compare(&self, other: &SortValue) -> Option<Ordering> {
        match (self, other) {
            (SortValue::String(a), SortValue::String(b)) => Some(a.cmp(b)),
            (SortValue::Number(a), SortValue::Number(b)) => a.partial_cmp(b),
            _ => Some(self.to_bytes().cmp(&other.to_bytes())),
        }
    }
}

impl Order {
    fn compare(self, a: &Hit, b: &Hit) -> Ordering {
        let ordering = match (self, &a.sort_value, &b.sort_value) {
            (Order::Score, ..) => b.score.partial_cmp(&a.score),
            (Order::Distance, ..) => a.distance.partial_cmp(&b.distance),
            (Order::Ascending, Some(a), Some(b)) => a.compare(b),
            (Order::Descending, Some(a), Some(b)) => b.compare(a),
            // In both directions, documents without the field come last.
            (_, a, b) => Some(a.is_none().cmp(&b.is_none())),
        };
        ordering.expect("no number of a hit is NaN").then_with(|| a.key.cmp(&b.key))
    }
}

impl Ranking {
    pub(crate) fn new(
        order: Order,
        scorer: Scorer,
        page: std::ops::Range<usize>,
        nearest: Option<usize>,
    ) -> Ranking {
        let (offset, count) = (page.start, page.len());
        Ranking { order, scorer, offset, count, nearest, horizon: None, hits: Vec::new(), bytes: 0 }
    }

    pub(crate) fn within(self, horizon: Option<Horizon>) -> Ranking {
        Ranking { horizon, ..self }
    }

    pub fn horizon(&mut self) -> Option<Horizon> {
        self.nearest?;
        self.drop_surplus();
        self.horizon.clone()
    }

    /// No hit that follows this one can be on the page. Not for `KNN`.
    pub(crate) fn last(&mut self) -> Option<&Hit> {
        self.drop_surplus();
        self.hits.get(self.capacity().checked_sub(1)?)
    }

    /// The distance of the horizon.
    pub(crate) fn reach(&self) -> f64 {
        self.horizon.as_ref().map_or(f64::INFINITY, |horizon| horizon.distance)
    }

    /// Whether a match is within the horizon.
    pub(crate) fn may_add(&self, distance: f64, key: &[u8]) -> bool {
        let is_before = |last: &Horizon| (distance, key) < (last.distance, last.key.as_bytes());
        self.horizon.as_ref().is_none_or(is_before)
    }

    pub fn add(&mut self, hit: Hit) {
        if !self.may_add(hit.distance, hit.key.as_bytes()) {
            return;
        }
        self.bytes += hit.bytes();
        self.hits.push(hit);
        if self.hits.len() > 2 * self.capacity() {
            self.drop_surplus();
        }
    }

    /// The memory of its hits.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of results over all pages, if so many documents match.
    pub fn total(&self, matches: u64) -> u64 {
        self.nearest.map_or(matches, |nearest| matches.min(nearest as u64))
    }

    /// The hits that `LIMIT` selects, in order.
    pub fn into_page(mut self) -> Vec<Hit> {
        self.drop_surplus();
        self.hits.sort_unstable_by(|a, b| self.order.compare(a, b));
        let highest = self.hits.iter().map(|hit| hit.score).fold(0.0, f64::max);
        let finish = |hit: Hit| Hit { score: self.scorer.finish(hit.score, highest), ..hit };
        self.hits.into_iter().skip(self.offset).take(self.count).map(finish).collect()
    }

    /// The hits that can be on the page once all others are known, in any order.
    pub(crate) fn into_candidates(mut self) -> Vec<Hit> {
        self.drop_surplus();
        self.hits
    }

    /// The most hits that it needs.
    pub(crate) fn capacity(&self) -> usize {
        self.nearest.unwrap_or(if self.count == 0 { 0 } else { self.offset + self.count })
    }

    fn drop_surplus(&mut self) {
        let capacity = self.capacity();
        if self.hits.len() < capacity {
            return;
        }
        if let Some(last) = capacity.checked_sub(1) {
            let order = if self.nearest.is_some() { Order::Distance } else { self.order };
            let (_, last, _) = self.hits.select_nth_unstable_by(last, |a, b| order.compare(a, b));
            if self.nearest.is_some() {
                self.horizon = Some(Horizon { distance: last.distance, key: last.key.clone() });
            }
        }
        self.bytes -= self.hits.drain(capacity..).map(|hit| hit.bytes()).sum::<usize>();
    }
}
