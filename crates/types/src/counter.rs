//! Counters and histograms that one thread changes and other threads can read.
//!
//! With a single writer, a load and a store are enough.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

/// The upper bounds of the buckets.
const BUCKET_MICROS_MAX: [u64; 16] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// Counts durations in buckets from 50 µs to 10 s.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [Counter; BUCKET_MICROS_MAX.len() + 1],
    sum_nanos: Counter,
}

impl Counter {
    #[inline]
    pub fn increment(&self) {
        self.add(1);
    }

    #[inline]
    pub fn add(&self, count: u64) {
        self.set(self.get().wrapping_add(count));
    }

    #[inline]
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Histogram {
    pub fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BUCKET_MICROS_MAX
            .iter()
            .position(|&max| nanos <= max * 1_000)
            .unwrap_or(BUCKET_MICROS_MAX.len());
        self.buckets[bucket].add(1);
        self.sum_nanos.add(nanos);
    }

    /// Adds the counts of `other`.
    pub fn add(&self, other: &Histogram) {
        for (own, other) in self.buckets.iter().zip(&other.buckets) {
            own.add(other.get());
        }
        self.sum_nanos.add(other.sum_nanos.get());
    }

    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos.get())
    }

    /// The count of each bucket with its upper bound. The last bucket has no bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        let bounds = BUCKET_MICROS_MAX.iter().map(|micros| Some(Duration::from_micros(*micros)));
        bounds.chain([None]).zip(self.buckets.iter().map(Counter::get))
    }
}
