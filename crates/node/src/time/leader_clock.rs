//! The time that a leader writes into the entries of its shard (decision 11).
//!
//! It is usually the node's time. But a shard's clock never goes back, so it stays ahead after
//! wall clocks have jumped and were corrected. The leader then advances it by the elapsed time, so
//! that keys still expire.
//!
//! If the node's time has returned to clocks that may be wrong, the shard keeps the former time.
//! Otherwise it would jump at their correction.

use flotilla_types::{Instant, Timestamp, Ttl};

/// A clock that is ahead runs slower by one part in this many, until the time has reached it.
const SLEW: u32 = 100;

#[derive(Debug, Default)]
pub(crate) struct LeaderClock {
    /// A reading of the shard's clock, and when this leader took it.
    reading: Option<(Timestamp, Instant)>,
    /// The shard's clock at the last tick.
    seen: Option<Timestamp>,
    has_left_former_time: bool,
}

/// The clocks that the time of an entry depends on, read at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    /// As last applied on this node.
    pub(crate) shard: Timestamp,
    /// 0 while the node's time is not known.
    pub(crate) node: Timestamp,
    /// What the node's time would be if it had not returned to clocks that may be wrong.
    pub(crate) former: Option<Timestamp>,
    pub(crate) monotonic: Instant,
}

impl LeaderClock {
    /// The time for an entry that is proposed now. 0 if the node's time is not known.
    pub(crate) fn time(&self, clocks: Clocks) -> Timestamp {
        let mut clock = self.continued(clocks.monotonic).max(clocks.shard);
        if let Some(former) = clocks.former
            && !self.has_left(former, clocks.shard)
        {
            clock = clock.max(former);
        }
        if is_ahead(clock, clocks.node) { clock } else { clocks.node }
    }

    pub(crate) fn tick_as_leader(&mut self, clocks: Clocks) {
        self.observe(clocks);
        let continued = self.continued(clocks.monotonic);
        if clocks.node == Timestamp(0) {
            self.reading = None;
        } else if clocks.shard > continued {
            self.reading = Some((clocks.shard, clocks.monotonic));
        } else if continued > clocks.node && !is_ahead(continued, clocks.node) {
            // A fast monotonic clock must not put the shard ahead.
            self.reading = Some((clocks.node, clocks.monotonic));
        }
    }

    pub(crate) fn tick_as_follower(&mut self, clocks: Clocks) {
        self.observe(clocks);
        self.reading = None;
    }

    fn observe(&mut self, clocks: Clocks) {
        self.has_left_former_time =
            clocks.former.is_some_and(|former| self.has_left(former, clocks.shard));
        self.seen = Some(clocks.shard);
    }

    /// Whether another leader has advanced the shard by an earlier time than `former`. Resuming
    /// that time would expire its keys.
    fn has_left(&self, former: Timestamp, clock: Timestamp) -> bool {
        if Some(clock) == self.seen {
            return self.has_left_former_time;
        }
        // A new shard has the clock 0. It takes the time of the shard whose keys it gets.
        former.is_ahead_of(clock)
    }

    fn continued(&self, now: Instant) -> Timestamp {
        let Some((clock, at)) = self.reading else { return Timestamp(0) };
        let elapsed = now - at;
        Ttl::For(elapsed - elapsed / SLEW).deadline(clock)
    }
}

/// `time` is 0 while it is not known.
fn is_ahead(clock: Timestamp, time: Timestamp) -> bool {
    time != Timestamp(0) && clock.is_ahead_of(time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    /// The node's time is 100 s at the start.
    fn clocks(shard_ms: u64, seconds: u64) -> Clocks {
        Clocks {
            shard: Timestamp(shard_ms),
            node: Timestamp(100_000 + 1_000 * seconds),
            former: None,
            monotonic: at(seconds).instant,
        }
    }

    #[test]
    fn shard_within_the_tolerance_gets_the_time_of_the_node() {
        assert_eq!(LeaderClock::default().time(clocks(101_000, 0)), Timestamp(100_000));
    }

    #[test]
    fn only_a_leader_advances_a_clock_that_is_ahead() {
        let mut clock = LeaderClock::default();
        clock.tick_as_leader(clocks(500_000, 0));
        assert_eq!(clock.time(clocks(500_000, 10)), Timestamp(509_900));
        clock.tick_as_follower(clocks(500_000, 10));
        assert_eq!(clock.time(clocks(500_000, 20)), Timestamp(500_000));
    }

    #[test]
    fn former_time_applies_until_another_leader_uses_an_earlier_one() {
        let former = Timestamp(900_000);
        let returned = |shard_ms| Clocks { former: Some(former), ..clocks(shard_ms, 0) };
        let mut clock = LeaderClock::default();
        clock.tick_as_follower(clocks(50_000, 0));
        assert_eq!(clock.time(returned(50_000)), former);
        assert_eq!(clock.time(returned(99_000)), Timestamp(100_000));
    }
}
