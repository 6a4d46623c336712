//! Decides whether reads of tables are fast enough for a thread that serves connections.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A faster read was served by the page cache. Even an NVMe disk takes longer.
const DISK_READ_TIME_MIN: Duration = Duration::from_micros(60);
/// A longer read counts as this long, so that the average soon recovers from one stall.
const COUNTED_TIME_MAX: Duration = Duration::from_millis(10);
/// Each read changes the average by one part in this many.
const READS_AVERAGED: u64 = 64;
/// Reads are slow once they wait longer for the disk on average.
const SLOW_NANOS: u64 = 30_000;
/// They are fast again once they wait less.
const FAST_NANOS: u64 = 15_000;

/// Whether a read of this duration has waited for the disk.
pub(super) fn has_waited(took: Duration) -> bool {
    took >= DISK_READ_TIME_MIN
}

/// All threads update it without a lock. A lost update only drops one sample.
#[derive(Debug, Default)]
pub(super) struct Pace {
    wait_nanos_average: AtomicU64,
    is_slow: AtomicBool,
}

impl Pace {
    pub(super) fn is_slow(&self) -> bool {
        self.is_slow.load(Relaxed)
    }

    pub(super) fn note(&self, took: Duration) {
        // Another thread would not save CPU time, so only waits count.
        let wait = if has_waited(took) { took.min(COUNTED_TIME_MAX) } else { Duration::ZERO };
        let before = self.wait_nanos_average.load(Relaxed);
        let average = (before * (READS_AVERAGED - 1) + wait.as_nanos() as u64) / READS_AVERAGED;
        // The threads of a warm node then never write to the shared cache line.
        if average == before {
            return;
        }
        self.wait_nanos_average.store(average, Relaxed);
        let limit = if self.is_slow() { FAST_NANOS } else { SLOW_NANOS };
        self.is_slow.store(average > limit, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_slow_while_they_wait_for_the_disk() {
        let pace = Pace::default();
        let is_slow_after = |count, micros| {
            for _ in 0..count {
                pace.note(Duration::from_micros(micros));
            }
            pace.is_slow()
        };
        assert!(!is_slow_after(1000, 40), "the page cache");
        assert!(is_slow_after(2, 1000), "a network disk");
        assert!(is_slow_after(20, 5));
        assert!(!is_slow_after(200, 5));
        assert!(is_slow_after(50, 80), "an NVMe disk");
        assert!(is_slow_after(1, 20_000_000));
        assert!(!is_slow_after(200, 5), "a stall is soon forgotten");
    }
}
