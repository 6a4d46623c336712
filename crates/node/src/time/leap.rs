//! A step forward of this node's wall clock, which its monotonic clock has not taken.
//!
//! After a suspend, the clocks of the peers have taken the same step, but this node has their old
//! values. A TTL that counted from those would end as soon as the new ones arrive. So requests that
//! depend on the time wait until the time has followed the step (decision 67).

use crate::turn::event::Now;
use flotilla_types::failure_detection::{ELECTION_TIME_MAX, SILENCE_MAX};
use flotilla_types::{CLOCK_TOLERANCE_MS, Instant, Timestamp};
use std::time::Duration;

/// NTP steps a clock only by more.
const STEP_MS_MIN: u64 = 100;
/// The peers may take the step a little later. If they do not, the leaders leave this node.
const WAIT_TIME_MAX: Duration = ELECTION_TIME_MAX;
/// A wrong clock that keeps leaping causes one long wait in this time.
const WAIT_INTERVAL_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(super) struct Leap {
    pub(super) at: Instant,
    step_ms: u64,
    /// A clock that lags behind this node's by no more has taken the step.
    lag_ms_max: u64,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// A peer that is awake has not taken the step.
    Contradicted,
    Followed,
}

/// By how much the wall clock has leapt between two readings, if it has.
#[inline]
pub(super) fn step_ms_between(before: Now, now: Now) -> Option<u64> {
    let wall_ms = now.wall.0.saturating_sub(before.wall.0);
    if wall_ms <= STEP_MS_MIN {
        return None;
    }
    let elapsed_ms = now.instant.saturating_since(before.instant).as_millis() as u64;
    let step_ms = wall_ms.saturating_sub(elapsed_ms);
    (step_ms > STEP_MS_MIN).then_some(step_ms)
}

impl Leap {
    /// Before the step, the time lagged behind the wall clock by `lag_ms`.
    pub(super) fn new(step_ms: u64, lag_ms: u64, at: Instant) -> Leap {
        Leap { at, step_ms, lag_ms_max: lag_ms.saturating_add(step_ms / 2), state: State::Open }
    }

    pub(super) fn is_followed(self) -> bool {
        self.state == State::Followed
    }

    pub(super) fn note_time(&mut self, time: Timestamp, now: Now) {
        if self.is_taken_by(time, now) {
            self.state = State::Followed;
        }
    }

    /// While the time has not followed, a majority of the clocks includes one that contradicts.
    pub(super) fn note_peer_clock(&mut self, wall: Timestamp, now: Now) {
        // An earlier one may have waited in a socket during the suspend.
        let is_recent = now.instant >= self.at + SILENCE_MAX;
        if self.state == State::Open && is_recent && !self.is_taken_by(wall, now) {
            self.state = State::Contradicted;
        }
    }

    fn is_taken_by(self, clock: Timestamp, now: Now) -> bool {
        now.wall.0.saturating_sub(clock.0) <= self.lag_ms_max
    }

    /// A wait is never longer than the step.
    pub(super) fn awaits_clocks(self, now: Instant) -> bool {
        let wait_time = Duration::from_millis(self.step_ms).min(WAIT_TIME_MAX);
        !self.is_followed() && now < self.at + wait_time
    }

    /// Whether the wait has ended while the peers that decide are silent. They may still be asleep.
    pub(super) fn is_undecided(self, now: Instant) -> bool {
        self.state == State::Open && self.is_large() && !self.awaits_clocks(now)
    }

    /// Whether a further step counts as a part of this one.
    pub(super) fn includes_next(self, now: Instant) -> bool {
        let is_over = match self.state {
            State::Open => false,
            State::Contradicted => now >= self.at + WAIT_INTERVAL_MIN,
            State::Followed => true,
        };
        self.is_large() && !is_over
    }

    fn is_large(self) -> bool {
        self.step_ms > CLOCK_TOLERANCE_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    #[test]
    fn only_a_step_beyond_the_monotonic_clock_is_a_leap() {
        let read = |seconds, wall| Now { wall: Timestamp(wall), ..at(seconds) };
        for (now, step_ms) in [
            (read(1, 50_100), None),
            (read(1, 50_101), Some(101)),
            (read(61, 110_000), None),
            (read(61, 110_200), Some(200)),
            (read(1, 0), None),
        ] {
            assert_eq!(step_ms_between(read(1, 50_000), now), step_ms, "{now:?}");
        }
    }
}
