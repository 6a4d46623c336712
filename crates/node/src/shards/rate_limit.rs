//! Limits the speed of moves and scrubs, so that they leave time for clients.

use flotilla_types::Instant;

/// A token bucket. Bytes can be used while the allowance is above zero, and the last use may exceed
/// it.
#[derive(Debug)]
pub(crate) struct RateLimit {
    allowance: i64,
    filled_at: Instant,
}

impl RateLimit {
    pub(crate) fn new(now: Instant) -> RateLimit {
        RateLimit { allowance: 0, filled_at: now }
    }

    /// Adds the bytes for the time that has passed, but at most those of 100 ms.
    pub(crate) fn refill(&mut self, bytes_per_second: u64, now: Instant) {
        let nanos = now.saturating_since(self.filled_at).as_nanos();
        let earned =
            i64::try_from(nanos * u128::from(bytes_per_second) / 1_000_000_000).unwrap_or(i64::MAX);
        // A fraction of a byte is counted later.
        if earned > 0 {
            self.filled_at = now;
            let most = i64::try_from(bytes_per_second / 10).unwrap_or(i64::MAX).max(1);
            self.allowance = self.allowance.saturating_add(earned).min(most);
        }
    }

    /// Bytes that can be used now. 0: none.
    pub(crate) fn allowance(&self) -> u64 {
        self.allowance.max(0).unsigned_abs()
    }

    pub(crate) fn spend(&mut self, bytes: u64) {
        self.allowance = self.allowance.saturating_sub_unsigned(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_nanos(ms * 1_000_000)
    }

    #[test]
    fn allowance_grows_with_time_up_to_a_tenth_of_a_second() {
        let mut limit = RateLimit::new(Instant::ZERO);
        limit.refill(1_000, at(20));
        assert_eq!(limit.allowance(), 20);
        limit.spend(70);
        limit.refill(1_000, at(50));
        assert_eq!(limit.allowance(), 0);
        limit.refill(1_000, at(80));
        assert_eq!(limit.allowance(), 10);
        limit.refill(1_000, at(9_000));
        assert_eq!(limit.allowance(), 100);
    }

    #[test]
    fn fractions_of_a_byte_add_up() {
        let mut limit = RateLimit::new(Instant::ZERO);
        (1..=100).for_each(|tick| limit.refill(10, at(tick * 20)));
        assert_eq!(limit.allowance(), 1);
    }
}
