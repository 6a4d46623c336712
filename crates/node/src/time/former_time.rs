//! The time that a node used before it returned to wall clocks that are behind (decision 11).
//!
//! These clocks may have been corrected, or they may be wrong now. So the former time continues for
//! all that a mistake would harm: tokens would become valid again, and keys would expire early.

use super::clock::{FALL_BACK_MS_MAX, continued};
use crate::turn::event::Now;
use flotilla_control::ControlState;
use flotilla_protocol::access::TokenHash;
use flotilla_types::{Instant, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// With more jumps ahead, the oldest is forgotten.
const JUMPS_MAX: usize = 8;

/// A time, and when it was read.
type Reading = (Timestamp, Instant);

/// Follows the node's time, but goes back only to undo a jump ahead that it has seen.
#[derive(Debug, Default)]
pub(super) struct SteadyTime {
    last: Option<Reading>,
    /// In rising order.
    before_jumps: Vec<Reading>,
    is_ahead: bool,
}

impl SteadyTime {
    pub(super) fn follow(&mut self, time: Timestamp, now: Now) {
        let mut last = self.last.unwrap_or((time, now.instant));
        let distance = |reading| continued(reading, now).abs_diff(time.0);
        while let Some(closer) = self.before_jumps.pop_if(|old| distance(*old) < distance(last)) {
            last = closer;
        }
        let expected = continued(last, now);
        if time.0.saturating_sub(expected) > FALL_BACK_MS_MAX {
            if self.before_jumps.len() == JUMPS_MAX {
                self.before_jumps.remove(0);
            }
            self.before_jumps.push(last);
        }
        self.is_ahead = expected.saturating_sub(time.0) > FALL_BACK_MS_MAX;
        self.last = Some(if self.is_ahead { last } else { (time, now.instant) });
    }

    /// `None` unless it is ahead of the node's time.
    pub(super) fn ahead(&self, now: Now) -> Option<Timestamp> {
        if !self.is_ahead {
            return None;
        }
        Some(Timestamp(continued(self.last?, now)))
    }
}

/// For each token that had a deadline when the time returned, the time before that.
#[derive(Debug, Default)]
pub(super) struct TokenTimes {
    readings: BTreeMap<[u8; 32], Reading>,
    /// Of the control state that `readings` was last compared with.
    epoch: u64,
}

impl TokenTimes {
    pub(super) fn note_return(&mut self, former: Timestamp, control: &ControlState, now: Now) {
        for token in control.expiring_tokens() {
            let latest = self.time_of(token, now).unwrap_or(former).max(former);
            self.readings.insert(token.0, (latest, now.instant));
        }
    }

    pub(super) fn forget_unlisted(&mut self, control: &ControlState) {
        if self.readings.is_empty() || self.epoch == control.epoch {
            return;
        }
        self.epoch = control.epoch;
        let listed: BTreeSet<_> = control.expiring_tokens().map(|token| token.0).collect();
        self.readings.retain(|hash, _| listed.contains(hash));
    }

    pub(super) fn time_of(&self, token: TokenHash, now: Now) -> Option<Timestamp> {
        Some(Timestamp(continued(*self.readings.get(&token.0)?, now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    #[test]
    fn steady_time_undoes_only_jumps_that_it_has_seen() {
        const HOUR_MS: u64 = 3_600_000;
        for (hours, expected) in [
            (&[50, 90, 50][..], None),
            (&[50, 70, 90, 51], None),
            (&[50, 10], Some(50)),
            (&[50, 10, 50], None),
            (&[50, 10, 50, 10], Some(50)),
            (&[1, 50, 49], Some(50)),
            (&[50, 90, 10], Some(50)),
            (&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 1], Some(2)),
        ] {
            let mut steady = SteadyTime::default();
            for hour in hours {
                steady.follow(Timestamp(hour * HOUR_MS), at(0));
            }
            assert_eq!(steady.ahead(at(0)).map(|time| time.0 / HOUR_MS), expected, "{hours:?}");
        }
    }
}
