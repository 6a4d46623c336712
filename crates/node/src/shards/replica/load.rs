//! The load of a shard, by which the control group splits and merges shards.

use flotilla_types::Instant;
use std::time::Duration;

/// The work that a leader does for clients, in reads per second, averaged over about ten seconds.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// Reads since the last measurement.
    done: u64,
    /// The first and the last measurement.
    measured: Option<(Instant, Instant)>,
    milli_per_second: u64,
}

impl Load {
    /// The cost of a write in reads, measured in CPU time of the leader.
    pub(crate) const WRITE: u64 = 4;
    const AVERAGED_OVER: Duration = Duration::from_secs(10);
    const KNOWN_AFTER: Duration = Duration::from_secs(30);

    pub(crate) fn add(&mut self, reads: u64) {
        self.done += reads;
    }

    /// Call this regularly.
    pub(crate) fn measure(&mut self, now: Instant) {
        let done = std::mem::take(&mut self.done);
        let Some((since, last)) = self.measured else {
            self.measured = Some((now, now));
            return;
        };
        let elapsed_ms = now.saturating_since(last).as_millis() as u64;
        if elapsed_ms == 0 {
            self.done = done;
            return;
        }
        let over = Self::AVERAGED_OVER.as_millis() as u64;
        let share = elapsed_ms.min(over);
        let rate = done.saturating_mul(1_000_000) / elapsed_ms;
        self.milli_per_second = (self.milli_per_second * (over - share) + rate * share) / over;
        self.measured = Some((since, now));
    }

    /// In reads per second. `None` until it was measured for long enough.
    pub(crate) fn get(&self, now: Instant) -> Option<u64> {
        let (since, _) = self.measured?;
        (now.saturating_since(since) >= Self::KNOWN_AFTER).then_some(self.milli_per_second / 1_000)
    }
}
