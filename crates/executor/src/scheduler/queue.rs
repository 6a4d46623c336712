//! Decides which calls may run.
//!
//! A call waits while one of its keys has a commit in flight, or an earlier call in its queue. All
//! queues are in one order, so there is neither deadlock nor starvation: first the overdue calls,
//! which have waited through an earlier attempt, and then the others, each as they have arrived.
//! A waiting call is looked at again only when it becomes the first of a free key.

use super::PendingCall;
use flotilla_types::Key;
use std::collections::{BTreeMap, BTreeSet};

/// Calls with further keys of a commit do not wait for it. Their checks fail instead.
pub(super) const COMMIT_KEYS_MAX: usize = 16_384;
/// Added to the numbers of all calls but those that have waited through an earlier attempt.
const BEHIND_OVERDUE_CALLS: u64 = 1 << 63;

#[derive(Default)]
pub(super) struct Queue {
    /// Calls that may be able to run, by number.
    ready: BTreeMap<u64, Box<PendingCall>>,
    blocked: BTreeMap<u64, Box<PendingCall>>,
    /// Only keys with commits or calls have a queue.
    key_queues: BTreeMap<Key, KeyQueue>,
    /// The calls that run only with a reservation, also those outside the queue.
    losers: BTreeSet<u64>,
    last_number: u64,
}

#[derive(Default)]
struct KeyQueue {
    /// Includes reservations in flight, and commits that wait for their clients to return.
    commits: u32,
    /// Includes calls that are away for a fetch, a reservation or a slow run.
    calls: BTreeSet<u64>,
}

impl Queue {
    pub(super) fn add(&mut self, mut call: PendingCall) {
        self.last_number += 1;
        // A call that is added again goes to the end.
        let is_overdue = call.request.hints.overdue_ms > 0 && call.number == 0;
        let number = self.last_number + if is_overdue { 0 } else { BEHIND_OVERDUE_CALLS };
        if self.losers.remove(&call.number) || call.request.hints.has_lost || is_overdue {
            self.losers.insert(number);
        }
        call.number = number;
        self.put_back(Box::new(call));
    }

    /// The call keeps its position.
    pub(super) fn put_back(&mut self, call: Box<PendingCall>) {
        if call.conflicts > 0 {
            self.losers.insert(call.number);
        }
        self.ready.insert(call.number, call);
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Blocks the first calls until one can run. Returns whether there is one.
    pub(super) fn find_runnable(&mut self) -> bool {
        let Some(call) = self.take_runnable() else { return false };
        self.put_back(call);
        true
    }

    /// The earliest call that can run.
    pub(super) fn take_runnable(&mut self) -> Option<Box<PendingCall>> {
        loop {
            let (number, mut call) = self.ready.pop_first()?;
            if !self.must_wait(&call) {
                return Some(call);
            }
            // The commit that it waits for may be waiting for this reservation.
            call.held = None;
            self.enter_key_queues(&mut call);
            self.blocked.insert(number, call);
        }
    }

    pub(super) fn take_if(
        &mut self,
        matches: &impl Fn(&PendingCall) -> bool,
    ) -> impl Iterator<Item = Box<PendingCall>> {
        let lists = [&mut self.ready, &mut self.blocked].into_iter();
        let taken = lists.flat_map(move |calls| calls.extract_if(.., move |_, call| matches(call)));
        taken.map(|(_, call)| call)
    }

    pub(super) fn take_blocked(&mut self, number: u64) -> Option<Box<PendingCall>> {
        self.blocked.remove(&number)
    }

    fn must_wait(&self, call: &PendingCall) -> bool {
        call.keys().iter().any(|key| self.is_busy(key, call.number))
    }

    /// Whether the call with this number must wait for the key.
    pub(super) fn is_busy(&self, key: &Key, number: u64) -> bool {
        let Some(queue) = self.key_queues.get(key) else { return false };
        queue.commits > 0 || queue.calls.first().is_some_and(|first| *first < number)
    }

    /// No call has a higher number yet.
    pub(super) fn last_arrival(&self) -> u64 {
        self.last_number + BEHIND_OVERDUE_CALLS
    }

    /// The number of the first call that waits for one of the keys.
    pub(super) fn first_waiting_for(&self, keys: &[Key]) -> Option<u64> {
        if self.blocked.is_empty() {
            return None;
        }
        keys.iter().filter_map(|key| self.key_queues.get(key)?.calls.first()).min().copied()
    }

    pub(super) fn has_waiting_losers(&self) -> bool {
        self.losers
            .iter()
            .any(|number| self.ready.contains_key(number) || self.blocked.contains_key(number))
    }

    pub(super) fn has_lost(&self, call: &PendingCall) -> bool {
        self.losers.contains(&call.number)
    }

    /// The first call that waits for the key would lose its try.
    pub(super) fn note_loss_of_first(&mut self, key: &Key) {
        self.losers.extend(self.key_queues.get(key).and_then(|queue| queue.calls.first()));
    }

    /// The call gets its answer.
    pub(super) fn forget(&mut self, call: &mut PendingCall) {
        self.leave_key_queues(call);
        self.losers.remove(&call.number);
    }

    /// The first calls that wait for a key of `call`.
    pub(super) fn followers(
        &self,
        call: &PendingCall,
        count_max: usize,
    ) -> impl Iterator<Item = &PendingCall> {
        let queues = call.keys().iter().filter_map(|key| self.key_queues.get(key));
        let numbers: BTreeSet<_> =
            queues.flat_map(|queue| queue.calls.iter().take(count_max)).collect();
        numbers.into_iter().filter_map(|number| Some(&**self.blocked.get(number)?)).take(count_max)
    }

    /// Makes later calls with its keys wait for it.
    pub(super) fn enter_key_queues(&mut self, call: &mut PendingCall) {
        if !std::mem::replace(&mut call.is_queued, true) {
            for key in call.keys() {
                self.key_queues.entry(key.clone()).or_default().calls.insert(call.number);
            }
        }
    }

    pub(super) fn leave_key_queues(&mut self, call: &mut PendingCall) {
        if std::mem::take(&mut call.is_queued) {
            for key in call.keys() {
                self.shorten(key, |queue| {
                    queue.calls.remove(&call.number);
                });
            }
        }
    }

    pub(super) fn begin_commit<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys.into_iter().take(COMMIT_KEYS_MAX) {
            self.key_queues.entry(key.clone()).or_default().commits += 1;
        }
    }

    pub(super) fn end_commit<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys.into_iter().take(COMMIT_KEYS_MAX) {
            self.shorten(key, |queue| queue.commits -= 1);
        }
    }

    /// Changes a queue, and wakes its first call if the key is free.
    fn shorten(&mut self, key: &Key, change: impl FnOnce(&mut KeyQueue)) {
        let queue = self.key_queues.get_mut(key).expect("a key in use has a queue");
        change(queue);
        if queue.commits > 0 {
            return;
        }
        match queue.calls.first() {
            Some(first) => self.ready.extend(self.blocked.remove_entry(first)),
            None => drop(self.key_queues.remove(key)),
        }
    }
}
