//! Pauses compactions while they are not urgent (docs/decisions/0070-steady-writes.md).
//!
//! A paused compaction holds no lock that a read or a checkpoint needs.

use super::{RUNS_SLOW, lock};
use crate::store::CompactionPacer;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// A compaction begins at four runs. It must end before the next one is due, because garbage is
/// collected only between them.
pub(super) const RUNS_URGENT: usize = 6;
const _: () = assert!(RUNS_URGENT <= RUNS_SLOW / 4, "pauses end long before writes slow down");
/// A compaction keeps both its old and its new tables until it ends.
const FREE_BYTES_URGENT: u64 = 1 << 30;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    pacer: Mutex<Option<Box<dyn CompactionPacer>>>,
    uncompacted_runs: AtomicUsize,
    table_bytes: AtomicU64,
}

impl Pacing {
    pub(super) fn set_pacer(&self, pacer: Box<dyn CompactionPacer>) {
        *lock(&self.pacer) = Some(pacer);
    }

    pub(super) fn note_runs(&self, uncompacted_runs: usize) {
        self.uncompacted_runs.store(uncompacted_runs, Relaxed);
    }

    pub(super) fn note_size(&self, table_bytes: u64) {
        self.table_bytes.store(table_bytes, Relaxed);
    }

    pub(super) fn note_written(&self, bytes: u64) {
        if let Some(pacer) = &mut *lock(&self.pacer) {
            pacer.note_written(bytes);
        }
    }

    /// Returns whether it has paused.
    pub(super) fn pause(&self, free_bytes: u64) -> bool {
        // A rewrite of all tables must remain possible.
        let spare_bytes = free_bytes.saturating_sub(2 * self.table_bytes.load(Relaxed));
        if is_urgent(self.uncompacted_runs.load(Relaxed), spare_bytes) {
            return false;
        }
        lock(&self.pacer).as_mut().is_some_and(|pacer| pacer.pause())
    }
}

fn is_urgent(uncompacted_runs: usize, free_bytes: u64) -> bool {
    uncompacted_runs >= RUNS_URGENT || free_bytes < FREE_BYTES_URGENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_is_urgent_with_many_runs_or_little_space() {
        assert!(!is_urgent(RUNS_URGENT - 1, FREE_BYTES_URGENT));
        assert!(is_urgent(RUNS_URGENT, u64::MAX));
        assert!(is_urgent(0, FREE_BYTES_URGENT - 1));
    }
}
