//! Committed entries that wait for the apply thread.
//!
//! If a client or a configuration change waits for an entry, the entry is sent in the turn that
//! committed it. The other entries of followers wait until the next tick: so many small runs become
//! one batch of the store, with one state row per group.

use flotilla_state_machine::GroupApply;
use flotilla_types::ReplicaKey;

/// More bytes do not wait for the tick.
const GATHERED_BYTES_MAX: usize = 1 << 20;

/// The entries of each replica are in order, and either all in `due` or all in `gathering`. Both
/// lists are sorted by replica.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    due: Vec<GroupApply>,
    gathering: Vec<GroupApply>,
    gathered_bytes: usize,
    /// The entries here, and those that the apply thread has not finished.
    unapplied_bytes: usize,
    /// The number of jobs with entries that the apply thread has finished.
    jobs_done: u64,
}

impl ApplyQueue {
    /// Adds a replica's next entries, of `bytes`.
    pub(crate) fn push(&mut self, run: GroupApply, bytes: usize, is_awaited: bool) {
        if is_awaited && let Ok(place) = find(&self.gathering, run.replica) {
            add(&mut self.due, self.gathering.remove(place));
        }
        if is_awaited || find(&self.due, run.replica).is_ok() {
            add(&mut self.due, run);
        } else {
            add(&mut self.gathering, run);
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
        self.due.retain(|run| run.replica != replica);
        self.gathering.retain(|run| run.replica != replica);
    }

    /// All entries are due now.
    pub(crate) fn release_all(&mut self) {
        for run in self.gathering.drain(..) {
            add(&mut self.due, run);
        }
    }

    /// `share` is the limit of unapplied bytes, which gathering must not use up.
    pub(crate) fn take_due(&mut self, share: usize) -> Vec<GroupApply> {
        if self.gathered_bytes >= GATHERED_BYTES_MAX.min(share / 4) {
            self.release_all();
        }
        if self.gathering.is_empty() {
            self.gathered_bytes = 0;
        }
        std::mem::take(&mut self.due)
    }
}

fn find(runs: &[GroupApply], replica: ReplicaKey) -> Result<usize, usize> {
    runs.binary_search_by_key(&replica, |run| run.replica)
}

fn add(runs: &mut Vec<GroupApply>, run: GroupApply) {
    match find(runs, run.replica) {
        Ok(place) => runs[place].extend(run),
        Err(place) => runs.insert(place, run),
    }
}
