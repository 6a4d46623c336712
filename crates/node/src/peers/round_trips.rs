//! The recent round trips of one link.

use super::probes::WINDOW;
use flotilla_protocol::probes::{Micros, median};
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// If its next echo is this late, a link has no figure.
const FRESH_TIME: Duration = Duration::from_secs(5);

/// A late echo stands for the seconds that it took, but one pause must not change the median.
const SECONDS_PER_ECHO_MAX: u64 = WINDOW as u64 / 3;

#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    /// The last seconds with an echo, the latest first.
    seconds: VecDeque<Second>,
    usual: Option<Micros>,
}

#[derive(Clone, Copy, Debug)]
struct Second {
    began: Instant,
    best: Micros,
    worst: Micros,
}

impl RoundTrips {
    pub(super) fn note(&mut self, time: Micros, now: Instant) {
        if let Some(second) = self.seconds.front_mut()
            && now < second.began + Duration::from_secs(1)
        {
            second.best = second.best.min(time);
            second.worst = second.worst.max(time);
            return;
        }
        let gap = self.seconds.front().map_or(Duration::ZERO, |last| now - last.began);
        for _ in 0..gap.min(time.duration()).as_secs().clamp(1, SECONDS_PER_ECHO_MAX) {
            if self.seconds.len() == WINDOW {
                self.usual = Some(median(self.seconds.iter().map(|second| second.worst)));
                self.seconds.pop_back();
            }
            self.seconds.push_front(Second { began: now, best: time, worst: time });
        }
    }

    /// The time that the link needs even without loss and queues.
    pub(super) fn latency(&self) -> Duration {
        self.best_of(2).duration()
    }

    /// The worst round trip of a usual second.
    pub(super) fn usual(&self, now: Instant) -> Option<Micros> {
        self.usual
            .filter(|_| now < self.seconds[0].began + FRESH_TIME + self.seconds[0].worst.duration())
    }

    /// Whether a recent echo has taken less than a second.
    pub(super) fn is_prompt(&self, now: Instant) -> bool {
        self.seconds.front().is_some_and(|last| {
            now < last.began + FRESH_TIME / 2 && last.best.duration().as_secs() == 0
        })
    }

    /// Whether even the best recent round trip is about as slow as the usual worst one.
    pub(super) fn is_steady(&self) -> bool {
        self.usual.is_some_and(|usual| usual.0 / 2 < self.best_of(WINDOW / 2).0)
    }

    fn best_of(&self, seconds: usize) -> Micros {
        self.seconds.iter().take(seconds).map(|second| second.best).min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_late_echoes_make_a_link_slow_but_one_does_not() {
        let (mut link, mut now) = (RoundTrips::default(), Instant::ZERO);
        let (quick, slow) = (Micros(100), Micros(8_000_000));
        let mut echo = |time: Micros| {
            now = now + time.duration().max(Duration::from_secs(1));
            link.note(time, now);
            link.usual(now + time.duration())
        };
        for _ in 0..WINDOW {
            echo(quick);
        }
        assert_eq!([echo(slow), echo(slow)], [Some(quick), Some(slow)]);
    }
}
