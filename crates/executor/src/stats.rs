//! The counters and gauges of a node's executors. Other threads read them for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub struct Stats {
    /// Calls that were accepted.
    pub calls: AtomicU64,
    /// Those of them with a script.
    pub scripts: AtomicU64,
    /// A call runs again after a conflict, a fetch, or a wait for an undeclared key.
    pub runs: AtomicU64,
    pub passes: AtomicU64,
    /// Transactions of batches that were sent, including those with only checks.
    pub commits: AtomicU64,
    /// Those of them whose checks failed.
    pub conflicts: AtomicU64,
    /// Rounds that read rows from their leaders.
    pub fetches: AtomicU64,
    pub reservations: AtomicU64,
    /// Runs on the second thread.
    pub slow_runs: AtomicU64,
    /// Calls that ended with a limit or a failure.
    pub refusals: AtomicU64,
    pub swept_pages: AtomicU64,
    /// The calls without an answer. This field and the later ones are gauges.
    pub waiting_calls: AtomicU64,
    pub waiting_bytes: AtomicU64,
    pub cache_bytes: AtomicU64,
    /// The Lua states of all threads.
    pub script_bytes: AtomicU64,
}

/// The amount that one thread contributes to a gauge.
#[derive(Default)]
pub(crate) struct GaugePart(u64);

impl GaugePart {
    pub(crate) fn set(&mut self, gauge: &AtomicU64, value: usize) {
        let before = std::mem::replace(&mut self.0, value as u64);
        gauge.fetch_add(self.0.wrapping_sub(before), Relaxed);
    }
}

pub(crate) fn add(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Relaxed);
}

pub(crate) fn set(gauge: &AtomicU64, value: usize) {
    gauge.store(value as u64, Relaxed);
}
