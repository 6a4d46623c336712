//! The order in which leaders grant reservations (docs/internals/busy-keys.md).

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::Instant;
use std::time::Duration;

const SPREAD_NANOS: u64 = 4096;

/// When work began to wait for its keys. The lower one is older, and goes first.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize,
)]
pub struct Age(pub u64);

/// A hybrid logical clock: it runs with the monotonic clock, and jumps to any later age that it
/// sees. So no wrong wall clock lets a node pass the others.
#[derive(Debug, Default)]
pub struct AgeClock {
    offset: u64,
}

impl Age {
    /// The result is less old if the clock has not run for that long, so that ages stay distinct.
    pub fn older_by(self, time: Duration) -> Age {
        Age(self.0 - (time.as_nanos() as u64).min(self.0 / 2))
    }
}

impl AgeClock {
    pub fn age_at(&self, now: Instant) -> Age {
        Age(now.as_nanos().saturating_add(self.offset))
    }

    /// Reservations of one age would displace each other in turn. So it never returns an age twice,
    /// and `random` parts it from those of other clocks.
    pub fn new_age(&mut self, now: Instant, random: u64) -> Age {
        let age = Age(self.age_at(now).0.saturating_add(random % SPREAD_NANOS));
        self.observe(age, now);
        age
    }

    /// All later ages are younger than this one.
    pub fn observe(&mut self, age: Age, now: Instant) {
        self.offset = self.offset.max(age.0.saturating_add(1).saturating_sub(now.as_nanos()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_jumps_ahead_and_runs_on() {
        let mut clock = AgeClock::default();
        clock.observe(Age(100), Instant::from_nanos(10));
        clock.observe(Age(50), Instant::from_nanos(10));
        assert_eq!(clock.age_at(Instant::from_nanos(15)), Age(106));
        assert!(clock.new_age(Instant::ZERO, 7) < clock.new_age(Instant::ZERO, 0));
    }
}
