//! Who waits for whom: merges for the pacer while they are not urgent (decision 70), and
//! checkpoints for merges that lag.
//!
//! A paused merge holds no lock that a read or a checkpoint needs.

use super::choice::{LEVELS, RUNS_DUE, file_bytes};
use super::garbage::Need;
use crate::store::StoreError;
use crate::store::engine::{Engine, RUNS_END, disk_full, lock};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

pub(in crate::store::engine) const RUNS_URGENT: usize = RUNS_DUE + 2;
/// Reads look into all runs. For each one beyond these, a checkpoint pauses once.
pub(in crate::store::engine) const RUNS_SLOW: usize = 64;
/// With more, a checkpoint first merges the newest ones itself.
const RUNS_SELF_MERGING: usize = 220;
const PAUSE: Duration = Duration::from_millis(100);
/// A write can wait for two checkpoints, and must not reach its timeout of 10 s.
const PAUSES_MAX: usize = 40;
/// After this many pauses, the node reports a backlog.
const PAUSES_NOTICED: usize = 10;

impl Engine {
    /// Blocks until the merge may continue or must end.
    pub(super) fn wait_for_pacer(&self) {
        while !self.merges.must_end()
            && self.tables().checkpoints() < RUNS_URGENT
            && self.need(self.space(), false) == Need::Low
            && lock(&self.merges.pacer).as_mut().is_some_and(|pacer| pacer.pause())
        {}
    }

    /// Call this before a checkpoint.
    pub(in crate::store::engine) fn wait_for_merges(&self) -> Result<(), StoreError> {
        let mut pauses = 0;
        while self.merges.is_working.load(Relaxed)
            && !self.merges.is_stopped.load(Relaxed)
            && pauses < self.pause_count()
        {
            self.merges.holds_writes.fetch_or(pauses >= PAUSES_NOTICED, Relaxed);
            #[expect(clippy::disallowed_methods, reason = "the simulation replaces the engine")]
            std::thread::sleep(PAUSE);
            pauses += 1;
        }
        self.note_relief();
        if self.tables().checkpoints() < RUNS_SELF_MERGING {
            return Ok(());
        }
        match self.merge_newest() {
            Err(error @ StoreError::Io { .. }) => Err(error),
            _ if self.tables().checkpoints() >= RUNS_END => Err(disk_full()),
            // The list has places for some more runs.
            _ => Ok(()),
        }
    }

    pub(super) fn note_relief(&self) {
        if !self.merges.is_working.load(Relaxed) || self.pause_count() <= PAUSES_NOTICED {
            self.merges.holds_writes.store(false, Relaxed);
        }
    }

    fn pause_count(&self) -> usize {
        let (tables, space) = (self.tables(), self.space());
        let for_runs = (tables.checkpoints() + 1).saturating_sub(RUNS_SLOW).min(PAUSES_MAX);
        // The merge of the checkpoints needs their space once more.
        let waiting_bytes = tables.runs[LEVELS..].iter().map(|run| file_bytes(run)).sum();
        let has_too_many = tables.checkpoints() >= 2 * RUNS_DUE && space.lacks(waiting_bytes);
        let lacks_space =
            space.accepts_puts() && (has_too_many || self.need(space, false) == Need::Urgent);
        // While merges need the last space, slow writes are better than refused ones.
        if lacks_space { PAUSES_MAX } else { for_runs }
    }
}
