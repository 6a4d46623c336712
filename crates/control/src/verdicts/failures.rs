//! Remembers the outages of a node, or the stalls of its disk.

use flotilla_types::Instant;
use std::time::Duration;

const MEMORY: Duration = Duration::from_secs(300);
/// A shorter break does not end a failure.
const BREAK_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Failures {
    last_seen: Option<Instant>,
    /// Whether the last one followed an earlier one within [`MEMORY`].
    is_repetition: bool,
}

impl Failures {
    /// The node is failing now.
    pub(super) fn note(&mut self, now: Instant) {
        if !self.seen_within(BREAK_MIN, now) {
            self.is_repetition = self.is_recent(now);
        }
        self.last_seen = Some(now);
    }

    pub(super) fn is_recent(&self, now: Instant) -> bool {
        self.seen_within(MEMORY, now)
    }

    /// It holds for a little longer than the failure, which may have cost the control leader.
    pub(super) fn is_repeating(&self, now: Instant) -> bool {
        self.is_repetition && self.seen_within(5 * BREAK_MIN, now)
    }

    fn seen_within(&self, time: Duration, now: Instant) -> bool {
        self.last_seen.is_some_and(|at| now < at + time)
    }
}
