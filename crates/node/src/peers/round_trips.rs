//! The recent round trips of one link.

use super::probes::WINDOW;
use flotilla_protocol::probes::{Micros, median};
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// Without an echo for this long, a link has no figure.
const FRESH_TIME: Duration = Duration::from_secs(5);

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
        if self.seconds.len() == WINDOW {
            self.usual = Some(median(self.seconds.iter().map(|second| second.worst)));
            self.seconds.pop_back();
        }
        self.seconds.push_front(Second { began: now, best: time, worst: time });
    }

    /// The time that the link needs even without loss and queues.
    pub(super) fn latency(&self) -> Duration {
        self.best_of(2).duration()
    }

    /// The worst round trip of a usual second.
    pub(super) fn usual(&self, now: Instant) -> Option<Micros> {
        self.usual.filter(|_| now < self.seconds[0].began + FRESH_TIME)
    }

    /// Whether even the best recent round trip is about as slow as the usual worst one.
    pub(super) fn is_steady(&self) -> bool {
        self.usual.is_some_and(|usual| usual.0 / 2 < self.best_of(WINDOW / 2).0)
    }

    fn best_of(&self, seconds: usize) -> Micros {
        self.seconds.iter().take(seconds).map(|second| second.best).min().unwrap_or_default()
    }
}
