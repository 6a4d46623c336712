//! Slows the writers of a cache in one shard, for a low disk or a slow backup. Only the cache's own
//! writes spend its credit, so a quiet cache never waits.

use flotilla_protocol::databases::{WaitCause, portion};
use flotilla_types::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rate {
    pub(crate) bytes_per_second: u64,
    /// The most credit that a pause can save.
    pub(crate) burst_bytes: u64,
    pub(crate) cause: WaitCause,
}

#[derive(Debug, Default)]
pub(super) struct Brake {
    rate: Option<Rate>,
    /// The admitted bytes that the rate has not yet paid for.
    spent: u64,
    ticked_at: Instant,
}

impl Rate {
    pub(super) fn of_disk(bytes_per_second: u64) -> Rate {
        Rate { bytes_per_second, burst_bytes: bytes_per_second / 4, cause: WaitCause::Disk }
    }
}

impl Brake {
    /// The lowest of the rates holds until the next tick.
    pub(super) fn tick(&mut self, rates: [Option<Rate>; 2], now: Instant) {
        let elapsed_ms = (now - std::mem::replace(&mut self.ticked_at, now)).as_millis() as u64;
        let paid = self.rate.map(|rate| portion(rate.bytes_per_second, elapsed_ms, 1_000));
        let lowest = rates.into_iter().flatten().min();
        // A low rate would take long to pay for what a high one has admitted.
        let has_same_cause = lowest.map(|rate| rate.cause) == self.rate.map(|rate| rate.cause);
        self.spent =
            paid.filter(|_| has_same_cause).map_or(0, |paid| self.spent.saturating_sub(paid));
        self.rate = lowest;
    }

    pub(super) fn charge(&mut self, bytes: u64) {
        self.spent += bytes;
    }

    /// `None` unless a write of this size must wait. A disk admits one of any size. But one large
    /// write can overflow a history, so it waits until the backup has caught up.
    pub(super) fn cause(&self, bytes: impl FnOnce() -> u64) -> Option<WaitCause> {
        let Rate { burst_bytes, cause, .. } = self.rate?;
        let is_too_large = cause == WaitCause::Backup && bytes() > burst_bytes;
        (self.spent > burst_bytes || is_too_large).then_some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_writes_above_the_lowest_rate_wait() {
        let backup = Rate { bytes_per_second: 1_000, burst_bytes: 500, cause: WaitCause::Backup };
        let admitted = [100, 500, 501].map(|bytes| {
            let mut brake = Brake::default();
            let is_admitted = |tick: &u64| {
                let now = Instant::ZERO + Duration::from_millis(100 * tick);
                brake.tick([Some(Rate::of_disk(1 << 20)), Some(backup)], now);
                brake.cause(|| bytes).is_none().then(|| brake.charge(bytes)).is_some()
            };
            (0..100).filter(is_admitted).count()
        });
        assert_eq!(admitted, [100, 21, 0]);
    }
}
