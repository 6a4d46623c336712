//! Gives a node's one thread for slow calls to one executor at a time.

use super::shedding::Pace;
use crate::stats::GaugePart;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Waker;

#[derive(Default)]
pub(super) struct SlowThread {
    executors: usize,
    is_taken: bool,
    /// By the number of the executor.
    claims: BTreeMap<usize, Claim>,
    /// Whether there are any. The thread reads it.
    pub(super) has_claims: Arc<AtomicBool>,
    pub(super) pace: Pace,
    pub(super) script_bytes: GaugePart,
}

/// The slow calls that wait in one executor.
pub(super) struct Claim {
    /// The overruns and the id of the first one. The lowest claim gets the thread.
    pub(super) first: (u32, u64),
    pub(super) calls: usize,
    pub(super) waker: Waker,
}

impl SlowThread {
    /// Returns its number.
    pub(super) fn add_executor(&mut self) -> usize {
        self.executors += 1;
        self.executors
    }

    pub(super) fn is_taken(&self) -> bool {
        self.is_taken
    }

    /// Replaces the claim of an executor, which is woken when its turn comes.
    pub(super) fn set_claim(&mut self, executor: usize, claim: Option<Claim>) {
        let before = self.next();
        match claim {
            Some(claim) => self.claims.insert(executor, claim),
            None => self.claims.remove(&executor),
        };
        self.has_claims.store(!self.claims.is_empty(), Relaxed);
        if before == Some(executor) {
            self.wake_successor(executor);
        }
    }

    /// Returns whether it is the turn of this executor.
    pub(super) fn take(&mut self, executor: usize) -> bool {
        let is_next = self.next() == Some(executor);
        self.is_taken |= is_next;
        is_next
    }

    pub(super) fn release(&mut self, executor: usize) {
        self.is_taken = false;
        self.wake_successor(executor);
    }

    /// How many calls may wait in this executor, if `calls_max` may wait in the node.
    pub(super) fn share_of(&self, executor: usize, calls_max: usize) -> usize {
        let others = self.claims.iter().filter(|(other, _)| **other != executor);
        let other_calls: usize = others.clone().map(|(_, claim)| claim.calls).sum();
        calls_max.saturating_sub(other_calls).max(calls_max.div_ceil(others.count() + 1))
    }

    fn next(&self) -> Option<usize> {
        if self.is_taken {
            return None;
        }
        self.claims.iter().min_by_key(|(_, claim)| claim.first).map(|(executor, _)| *executor)
    }

    fn wake_successor(&self, executor: usize) {
        if let Some(next) = self.next().filter(|next| *next != executor) {
            self.claims[&next].waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executors_share_one_thread_and_one_backlog() {
        let claim = |first, calls| Some(Claim { first, calls, waker: Waker::noop().clone() });
        let mut thread = SlowThread::default();
        thread.set_claim(1, claim((2, 1), 30));
        thread.set_claim(2, claim((1, 2), 1));
        assert_eq!([thread.share_of(1, 10), thread.share_of(2, 10)], [9, 5]);
        assert!(!thread.take(1), "the shorter run goes first");
        assert!(thread.take(2));
        thread.set_claim(2, None);
        assert!(!thread.take(1));
        thread.release(2);
        assert!(thread.take(1));
    }
}
