//! Fits the size of requests to a cluster that takes writes slowly.
//!
//! A request waits behind those of all other lanes. If that takes longer than the timeout, each is
//! sent again, and none ever gets its response. So requests shrink until they are answered in time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Clones share the limit.
#[derive(Clone, Debug)]
pub(super) struct RequestSize(Arc<AtomicUsize>);

pub(super) struct Attempt {
    pub(super) bytes: usize,
    pub(super) took: Duration,
    pub(super) has_failed: bool,
}

impl Default for RequestSize {
    fn default() -> RequestSize {
        RequestSize(Arc::new(usize::MAX.into()))
    }
}

impl RequestSize {
    /// How many lines of these sizes the next request takes: at least one.
    pub(super) fn count_lines(&self, line_bytes: impl Iterator<Item = usize>) -> usize {
        let (bytes_max, mut bytes) = (self.0.load(Relaxed), 0);
        let fits = |line: &usize| {
            let has_room = bytes < bytes_max;
            bytes += line;
            has_room
        };
        line_bytes.take_while(fits).count()
    }

    /// Only a slow failure shrinks requests, because distance alone can make all of them slow.
    pub(super) fn note(&self, Attempt { bytes, took, has_failed }: Attempt, timeout: Duration) {
        let is_slow = took >= timeout / 2;
        if is_slow && has_failed {
            self.0.fetch_min((bytes / 2).max(1), Relaxed);
        } else if !has_failed {
            let growth = if is_slow { bytes / 32 } else { bytes / 4 };
            self.0.fetch_max(bytes + growth + 1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Eight lanes send lines of 1,000 bytes. Returns the lines of a request that succeeds.
    fn send(size: &RequestSize, bytes_per_second: u32, delay: Duration) -> Option<usize> {
        let lines = size.count_lines([1_000; 512].into_iter());
        let took = delay + Duration::from_secs(8 * 1_000 * lines as u64) / bytes_per_second;
        let has_failed = took > TIMEOUT;
        for _ in 0..8 {
            size.note(Attempt { bytes: 1_000 * lines, took, has_failed }, TIMEOUT);
        }
        (!has_failed).then_some(lines)
    }

    #[test]
    fn requests_shrink_until_they_are_answered_and_grow_again() {
        // At the lowest rate, one more line makes a request late.
        for (bytes_per_second, failures_max) in [(4_000, 50), (50_000, 10), (700_000, 10)] {
            let size = RequestSize::default();
            let mut results = (0..100).map(|_| send(&size, bytes_per_second, Duration::ZERO));
            assert!(results.by_ref().take(10).any(|lines| lines.is_some()), "within a minute");
            assert!(results.filter(Option::is_none).count() <= failures_max);
            let later = Vec::from_iter((0..30).map(|_| send(&size, 1 << 30, Duration::ZERO)));
            assert_eq!(later.last(), Some(&Some(512)));
        }
    }

    #[test]
    fn distant_cluster_keeps_its_full_requests() {
        let size = RequestSize::default();
        assert!((0..10).all(|_| send(&size, 1 << 30, TIMEOUT / 5 * 4) == Some(512)));
        size.note(Attempt { bytes: 1_000, took: TIMEOUT, has_failed: true }, TIMEOUT);
        assert!((0..200).any(|_| send(&size, 1 << 30, TIMEOUT / 5 * 4) == Some(512)));
    }
}
