//! The size of the steps of a copy that waits for each one. A long link needs large steps, but on
//! a thin one they would never arrive in time.

use flotilla_types::Instant;
use std::time::Duration;

/// A step of twice the size would still end before any timeout.
const QUICK_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct StepSize {
    bytes: usize,
    began: Instant,
}

impl StepSize {
    /// Begins a step. It is twice as large as the last one if that was quick, and has `min` bytes
    /// if that may have timed out.
    pub fn begin(&mut self, min: usize, max: usize, now: Instant) -> usize {
        let took = now.saturating_since(std::mem::replace(&mut self.began, now));
        if took < QUICK_TIME {
            self.bytes *= 2;
        } else if took >= 2 * QUICK_TIME {
            self.bytes = 0;
        }
        self.bytes = self.bytes.min(max).max(min);
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_grow_as_far_as_the_link_allows() {
        let mut size = StepSize::default();
        let mut now = Instant::ZERO;
        for (bytes_per_second, expected) in [(10_000, 4_096), (500, 1_024), (50, 256)] {
            for _ in 0..10 {
                let bytes = size.begin(256, 4_096, now) as u64;
                now = now + Duration::from_millis(1_000 * bytes / bytes_per_second);
            }
            assert_eq!(size.bytes, expected);
        }
    }
}
