//! A step forward of this node's wall clock, which its monotonic clock has not taken.
//!
//! After a suspend, the clocks of the peers have taken the same step, but this node has their old
//! values. A TTL that counted from those would end as soon as the new ones arrive. So the node asks
//! its peers again, and requests that depend on the time wait for the answers (decision 67).

use crate::turn::event::Now;
use flotilla_types::Instant;
use flotilla_types::failure_detection::ELECTION_TIME_MAX;
use std::time::Duration;

/// NTP steps a clock only by more.
const STEP_MS_MIN: u64 = 100;
/// By then, a leader whose peers are silent has stepped down. One that has a quorum without the
/// missing clocks continues with the time that it had.
const WAIT_TIME_MAX: Duration = ELECTION_TIME_MAX;

#[derive(Clone, Copy, Debug)]
pub(super) struct Leap {
    pub(super) at: Instant,
    /// Enough clocks have arrived since then to show the time.
    pub(super) is_settled: bool,
}

impl Leap {
    /// The leap between two readings of the clocks, if there is one.
    #[inline]
    pub(super) fn between(before: Now, now: Now) -> Option<Leap> {
        let wall_ms = now.wall.0.saturating_sub(before.wall.0);
        if wall_ms <= STEP_MS_MIN {
            return None;
        }
        let elapsed_ms = now.instant.saturating_since(before.instant).as_millis() as u64;
        let is_leap = wall_ms.saturating_sub(elapsed_ms) > STEP_MS_MIN;
        is_leap.then_some(Leap { at: now.instant, is_settled: false })
    }

    pub(super) fn awaits_clocks(self, now: Instant) -> bool {
        !self.is_settled && now < self.at + WAIT_TIME_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;
    use flotilla_types::Timestamp;

    #[test]
    fn only_a_step_beyond_the_monotonic_clock_is_a_leap() {
        let read = |seconds, wall| Now { wall: Timestamp(wall), ..at(seconds) };
        for (now, is_leap) in [
            (read(1, 50_100), false),
            (read(1, 50_101), true),
            (read(61, 110_000), false),
            (read(61, 110_200), true),
            (read(1, 0), false),
        ] {
            assert_eq!(Leap::between(read(1, 50_000), now).is_some(), is_leap, "{now:?}");
        }
    }
}
