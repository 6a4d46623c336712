//! Slows writes down to the rate that merges sustain.
//!
//! Each written byte has a [price](super::plan::price_of_writes): the bytes that merges must read
//! for it. A write waits until the earlier ones are paid for. No clock takes part, so the rule
//! holds at any speed of the disk. While merges rest or fail, nothing waits for them.

use crate::store::engine::lock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// Writes of this size pass before they are paid for, so that a few small ones never wait.
const CREDIT_BYTES: u64 = 256 << 10;
/// If merges make no progress for this long, the disk is to blame for a wait, not their backlog.
const STALL_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(in crate::store::engine) struct Brake {
    /// Whether writes have a price. Until then, they take no lock.
    is_on: AtomicBool,
    account: Mutex<Account>,
    changed: Condvar,
}

/// The rule without its threads.
#[derive(Debug, Default)]
pub(super) struct Account {
    /// Whether a step runs, or the last one has asked for another.
    is_merging: bool,
    price: u64,
    /// Written bytes, so that a new price also applies to them.
    unpaid_bytes: u64,
    waiting_threads: usize,
    is_stalled: bool,
}

impl Account {
    pub(super) fn set_merging(&mut self, is_merging: bool) {
        self.is_merging = is_merging;
        self.forgive_if_off();
    }

    pub(super) fn set_price(&mut self, price: u64) {
        self.price = price;
        self.forgive_if_off();
    }

    pub(super) fn note_written(&mut self, bytes: u64) {
        self.unpaid_bytes += bytes;
        self.forgive_if_off();
    }

    pub(super) fn note_merged(&mut self, read_bytes: u64) {
        let paid_bytes = read_bytes.div_ceil(self.price.max(1));
        self.unpaid_bytes = self.unpaid_bytes.saturating_sub(paid_bytes);
        self.is_stalled = false;
    }

    pub(super) fn admits_write(&self) -> bool {
        self.unpaid_bytes <= CREDIT_BYTES
    }

    fn is_on(&self) -> bool {
        self.is_merging && self.price > 0
    }

    fn forgive_if_off(&mut self) {
        if !self.is_on() {
            self.unpaid_bytes = 0;
        }
    }
}

impl Brake {
    pub(in crate::store::engine) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Whether a thread waits for merges that make progress.
    pub(super) fn holds_writes(&self) -> bool {
        let account = lock(&self.account);
        account.waiting_threads > 0 && !account.is_stalled
    }

    /// Changes the account, and wakes the threads that wait.
    pub(super) fn update(&self, change: impl FnOnce(&mut Account)) {
        let mut account = lock(&self.account);
        change(&mut account);
        self.is_on.store(account.is_on(), Relaxed);
        if account.waiting_threads > 0 {
            self.changed.notify_all();
        }
    }

    /// Waits until a write of this size may pass.
    pub(in crate::store::engine) fn admit(&self, bytes: u64) {
        self.wait_until(Account::admits_write).note_written(bytes);
    }

    /// Waits until merges have brought something about, or have ended.
    pub(super) fn wait_for_merges(&self, is_done: impl Fn() -> bool) {
        drop(self.wait_until(|account| !account.is_merging || is_done()));
    }

    fn wait_until(&self, is_over: impl Fn(&Account) -> bool) -> MutexGuard<'_, Account> {
        let mut account = lock(&self.account);
        account.waiting_threads += 1;
        while !is_over(&account) {
            let waited = self.changed.wait_timeout(account, STALL_TIME);
            let (guard, result) = waited.expect("no thread panics with this lock");
            account = guard;
            account.is_stalled |= result.timed_out();
        }
        account.waiting_threads -= 1;
        account
    }
}
