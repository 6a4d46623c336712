//! A call from its arrival to its answer.

use super::cache::Lease;
use crate::reservation::Reservation;
use flotilla_commands::{CallRequest, KeyList};
use flotilla_node::CallJob;
use flotilla_types::{Instant, Key};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) struct Call {
    /// The id of its [`CallJob`].
    pub(super) id: u64,
    pub(super) request: Arc<CallRequest>,
    pub(super) seed: u64,
    /// The memory that it was admitted with.
    pub(super) bytes: usize,
    /// No run starts later, so that its commit has time.
    pub(super) last_start: Instant,
    /// Its requests end here, shortly before the node would answer for it.
    pub(super) deadline: Instant,
    /// Its position in the order of arrival.
    pub(super) number: u64,
    /// Whether later calls with its keys wait for it. Meanwhile, `keys` must not change.
    pub(super) is_in_line: bool,
    /// The declared keys, sorted. Then the other keys of its last run.
    keys: Vec<Key>,
    declared: usize,
    pub(super) has_run: bool,
    pub(super) conflicts: u32,
    /// How often its time was up. Such a call runs on the second thread.
    pub(super) overruns: u32,
    /// Whether it shares no commit, because one was refused.
    pub(super) is_alone: bool,
    pub(super) has_awaited_leader: bool,
    pub(super) reservation: Option<Reservation>,
    /// The keys that its last reservation was asked for.
    pub(super) reserved_keys: BTreeSet<Key>,
    /// Keeps the rows that were fetched for it in the cache.
    pub(super) leases: Vec<Lease>,
    pub(super) lists: Vec<Arc<KeyList>>,
    /// The memory of its fetched pages and lists.
    pub(super) fetched_bytes: usize,
}

impl Call {
    pub(super) fn new(job: &CallJob, request: CallRequest, seed: u64, now: Instant) -> Call {
        let mut keys: Vec<Key> = request.keys().collect();
        keys.sort_unstable();
        keys.dedup();
        let words: usize = request.commands.iter().map(Vec::len).sum();
        let time = job.expires - now;
        Call {
            id: job.id,
            request: Arc::new(request),
            seed,
            bytes: 2 * size_of::<Call>() + job.body.len() + (words + keys.len()) * size_of::<Key>(),
            last_start: now + time * 8 / 10,
            deadline: now + time * 19 / 20,
            number: 0,
            is_in_line: false,
            declared: keys.len(),
            keys,
            has_run: false,
            conflicts: 0,
            overruns: 0,
            is_alone: false,
            has_awaited_leader: false,
            reservation: None,
            reserved_keys: BTreeSet::new(),
            leases: Vec::new(),
            lists: Vec::new(),
            fetched_bytes: 0,
        }
    }

    /// The keys that its next run will probably use.
    pub(super) fn keys(&self) -> &[Key] {
        &self.keys
    }

    pub(super) fn note_run(&mut self, used: &[Key]) {
        assert!(!self.is_in_line, "the queue finds a call by its keys");
        self.has_run = true;
        self.keys.truncate(self.declared);
        for key in used {
            if self.keys[..self.declared].binary_search(key).is_err() {
                self.keys.push(key.clone());
            }
        }
    }

    pub(super) fn is_late(&self, now: Instant) -> bool {
        now > self.last_start
    }
}
