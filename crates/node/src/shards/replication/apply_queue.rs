//! Committed entries that wait for the apply thread.
//!
//! If a client or a configuration change waits for an entry, the entry is sent in the turn that
//! committed it. The other entries of followers wait until the next tick: so many small runs become
//! one batch of the store, with one state row per group.

use crate::state_machine::GroupApply;
use flotilla_types::ReplicaKey;
use std::collections::BTreeMap;

/// More bytes do not wait for the tick.
const GATHERED_BYTES_MAX: usize = 1 << 20;

/// The entries of each replica are in order, and either all in `due` or all in `gathering`.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    due: BTreeMap<ReplicaKey, GroupApply>,
    gathering: BTreeMap<ReplicaKey, GroupApply>,
    gathered_bytes: usize,
    /// The entries here, and those that the apply thread has not finished.
    unapplied_bytes: usize,
    /// The number of jobs with entries that the apply thread has finished.
    jobs_done: u64,
}

impl ApplyQueue {
    /// Adds a replica's next entries, of `bytes`.
    pub(crate) fn push(&mut self, run: GroupApply, bytes: usize, is_awaited: bool) {
        let key = run.replica;
        if is_awaited && let Some(earlier) = self.gathering.remove(&key) {
            self.due.insert(key, earlier);
        }
        let runs = if is_awaited || self.due.contains_key(&key) {
            &mut self.due
        } else {
            &mut self.gathering
        };
        match runs.get_mut(&key) {
            Some(earlier) => earlier.extend(run),
            None => drop(runs.insert(key, run)),
        }
        self.gathered_bytes += bytes;
        self.unapplied_bytes += bytes;
    }

    pub(crate) fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Entries of this size were applied, or their replica was dropped.
    pub(crate) fn release(&mut self, bytes: usize) {
        assert!(bytes <= self.unapplied_bytes, "entries are released only once");
        self.unapplied_bytes -= bytes;
    }

    pub(crate) fn finish_job(&mut self) {
        self.jobs_done += 1;
    }

    pub(crate) fn jobs_done(&self) -> u64 {
        self.jobs_done
    }

    pub(crate) fn drop_replica(&mut self, replica: ReplicaKey) {
        self.due.remove(&replica);
        self.gathering.remove(&replica);
    }

    /// All entries are due now.
    pub(crate) fn release_all(&mut self) {
        self.due.append(&mut self.gathering);
    }

    /// `share` is the limit of unapplied bytes, which gathering must not use up.
    pub(crate) fn take_due(&mut self, share: usize) -> Vec<GroupApply> {
        if self.gathered_bytes >= GATHERED_BYTES_MAX.min(share / 4) {
            self.release_all();
        }
        if self.gathering.is_empty() {
            self.gathered_bytes = 0;
        }
        std::mem::take(&mut self.due).into_values().collect()
    }
}
