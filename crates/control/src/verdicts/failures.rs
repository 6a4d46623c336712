//! Remembers the outages of a node, or the stalls of its disk.

use flotilla_types::Instant;
use std::time::Duration;

pub(super) const MEMORY: Duration = Duration::from_secs(300);
/// For a node that flaps. What other nodes did minutes ago does not explain that.
pub(super) const SHORT_MEMORY: Duration = Duration::from_secs(60);
/// A shorter break does not end a failure.
const BREAK_MIN: Duration = Duration::from_secs(1);
/// A repetition counts for this long after its end: longer than the judge takes to confirm it.
const REPEATING_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Failures {
    last_seen: Option<Instant>,
    /// The time between the last two failures.
    last_break: Option<Duration>,
    /// Whether the node was seen to work again. A gap in the observations does not show that.
    has_ended: bool,
}

impl Failures {
    /// The node is failing now.
    pub(super) fn note(&mut self, now: Instant) {
        if std::mem::take(&mut self.has_ended) {
            self.last_break = self.last_seen.map(|at| now.saturating_since(at));
        }
        self.last_seen = Some(now);
    }

    pub(super) fn note_working(&mut self, now: Instant) {
        self.has_ended |= !self.seen_within(BREAK_MIN, now);
    }

    pub(super) fn is_repeating(&self, memory: Duration, now: Instant) -> bool {
        self.last_break.is_some_and(|time| time < memory) && self.seen_within(REPEATING_TIME, now)
    }

    pub(super) fn seen_within(&self, time: Duration, now: Instant) -> bool {
        self.last_seen.is_some_and(|at| now < at + time)
    }
}
