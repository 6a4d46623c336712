//! Decides whether the next sync of the log may begin while others run (decision 133).
//!
//! A network volume serves several syncs in the time of one. A disk with slow flushes, or a volume
//! at its limit, only makes them wait for each other. So the times of syncs that began beside
//! others are compared with those of syncs that began alone.

use crate::disk_pace::SLOW_SYNC;
use flotilla_storage::log::SYNCS_MAX;
use flotilla_types::Instant;
use std::time::Duration;

/// A verdict uses the median of this many syncs.
const SAMPLES: usize = 24;
/// After each measurement of a fast disk, this many syncs are not measured.
const SKIPPED_FAST_SYNCS: usize = 256;
/// Overlapping stops if syncs take more than this many percent of the time of a lone one.
const SLOWER_PERCENT_MAX: u32 = 140;
/// Under load no sync begins alone, so overlapping pauses to measure that time again.
const LONE_TIME_AGE_MAX: Duration = Duration::from_secs(10);
/// The pause doubles with each attempt that makes syncs slower.
const PAUSE_MIN: Duration = Duration::from_millis(125);
const PAUSE_MAX: Duration = Duration::from_secs(64);

#[derive(Default)]
pub(super) struct SyncPace {
    lone: Samples,
    overlapped: Samples,
    lone_time: Duration,
    /// Whether `lone_time` is known, and long enough for overlapping.
    is_slow: bool,
    /// The next lone syncs that are not measured.
    skipped: usize,
    measured_at: Instant,
    paused_until: Instant,
    pause: Duration,
    last_end: Instant,
}

#[derive(Default)]
struct Samples(Vec<Duration>);

impl Samples {
    /// Returns the median when there are enough, and starts again.
    fn add(&mut self, time: Duration) -> Option<Duration> {
        self.0.push(time);
        if self.0.len() < SAMPLES {
            return None;
        }
        let median = *self.0.select_nth_unstable(SAMPLES / 2).1;
        self.0.clear();
        Some(median)
    }
}

impl SyncPace {
    /// The time between the beginnings of two syncs. `None` if a sync waits for the previous one.
    pub(super) fn interval(&self, now: Instant) -> Option<Duration> {
        if !self.is_slow {
            return None;
        }
        let overlaps = now < self.measured_at + LONE_TIME_AGE_MAX && now >= self.paused_until;
        overlaps.then(|| self.lone_time / SYNCS_MAX as u32)
    }

    /// Returns the time that says how healthy the disk is: without the wait for other syncs.
    pub(super) fn note_sync(
        &mut self,
        time: Duration,
        began_alone: bool,
        now: Instant,
    ) -> Duration {
        if began_alone && self.skipped > 0 {
            self.skipped -= 1;
            return time;
        }
        let since_last = now.saturating_since(std::mem::replace(&mut self.last_end, now));
        if began_alone {
            if let Some(median) = self.lone.add(time) {
                self.lone_time = median;
                self.measured_at = now;
                self.is_slow = median >= SLOW_SYNC;
                self.skipped = if self.is_slow { 0 } else { SKIPPED_FAST_SYNCS };
            }
            return time;
        }
        let own_time = time.min(since_last.max(self.lone_time));
        match self.overlapped.add(time) {
            // The whole disk may have become slower, and then the new measurement shows that.
            Some(median) if median > self.lone_time * SLOWER_PERCENT_MAX / 100 => {
                self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
                self.paused_until = now + self.pause;
                self.lone = Samples::default();
                self.is_slow = false;
            }
            Some(_) => self.pause /= 2,
            None => {}
        }
        own_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that always has writes. Returns the percentage of the time in which syncs overlap,
    /// and the longest time that the disk's health got.
    fn run(pace: &mut SyncPace, now: &mut Instant, lone_us: u64, beside_us: u64) -> (u32, u64) {
        let length = Duration::from_secs(300);
        let end = *now + length;
        let mut overlapping = Duration::ZERO;
        let mut longest = Duration::ZERO;
        while *now < end {
            let interval = pace.interval(*now);
            let time = Duration::from_micros(if interval.is_some() { beside_us } else { lone_us });
            let step = if interval.is_some() { time / SYNCS_MAX as u32 } else { time };
            *now = *now + step;
            overlapping += step * u32::from(interval.is_some());
            longest = longest.max(pace.note_sync(time, interval.is_none(), *now));
        }
        ((overlapping.div_duration_f64(length) * 100.0) as u32, longest.as_micros() as u64)
    }

    #[test]
    fn syncs_overlap_only_on_a_slow_disk_that_serves_them_at_once() {
        let fresh =
            |lone, beside| run(&mut SyncPace::default(), &mut { Instant::ZERO }, lone, beside);
        assert_eq!(fresh(300, 300), (0, 300), "a fast disk");
        assert_eq!(fresh(2_000, 2_200), (99, 2_000), "a network volume");
        assert_eq!(fresh(4_500, 11_500), (0, 4_500), "slow flushes");
    }

    #[test]
    fn the_pace_follows_a_disk_that_changes() {
        let mut pace = SyncPace::default();
        let mut now = Instant::ZERO;
        let shares = [(2_000, 2_000), (2_000, 6_000), (2_000, 2_000), (9_000, 9_000), (200, 200)]
            .map(|(lone, beside)| run(&mut pace, &mut now, lone, beside).0);
        assert!(matches!(shares, [99, 0, 75..100, 95..100, 0..5]), "{shares:?}");
    }

    #[test]
    fn a_sync_that_hangs_beside_others_counts_fully() {
        let mut pace = SyncPace::default();
        let mut now = Instant::ZERO;
        run(&mut pace, &mut now, 2_000, 2_000);
        let time = Duration::from_secs(3);
        assert_eq!(pace.note_sync(time, false, now + time), time);
    }
}
