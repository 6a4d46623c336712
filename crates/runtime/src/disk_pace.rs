//! Decides whether the disk or the CPU limits the writes of this node (decision 24).

use flotilla_types::Instant;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(100);
/// With faster syncs, fuller batches save more time than writes lose by waiting for them.
pub(crate) const SLOW_SYNC: Duration = Duration::from_micros(900);

#[derive(Default)]
pub(super) struct DiskPace {
    since: Instant,
    turn_time: Duration,
    is_limit: bool,
}

impl DiskPace {
    /// Returns whether the disk is the limit, if that has changed.
    pub(super) fn note_turn(
        &mut self,
        took: Duration,
        sync_time: Duration,
        now: Instant,
    ) -> Option<bool> {
        self.turn_time += took;
        let elapsed = now.saturating_since(self.since);
        if elapsed < INTERVAL {
            return None;
        }
        self.since = now;
        let is_loop_busy = std::mem::take(&mut self.turn_time) > elapsed / 2;
        let is_limit = sync_time >= SLOW_SYNC && !is_loop_busy;
        (std::mem::replace(&mut self.is_limit, is_limit) != is_limit).then_some(is_limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_the_limit_with_slow_syncs_and_a_loop_that_has_time() {
        let mut pace = DiskPace::default();
        let mut now = Instant::ZERO;
        let changes = [(10, 0), (10, 3), (20, 3), (80, 3), (10, 1), (10, 0)].map(|(turn, sync)| {
            now = now + INTERVAL;
            pace.note_turn(Duration::from_millis(turn), Duration::from_millis(sync), now)
        });
        assert_eq!(changes, [None, Some(true), None, Some(false), Some(true), Some(false)]);
    }
}
