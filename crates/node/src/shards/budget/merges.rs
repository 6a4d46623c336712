//! Admits new entries only as fast as the store's merges pay for them (decision 127).
//!
//! An entry is charged when this node proposes it, or accepts it from a leader. It never waits
//! again, so the queue of the store stays short, and a restart or a new leader finds only work that
//! was admitted. A write that waits here is not in the log, and can be refused as not applied.

use crate::shards::replica::Replica;
use crate::turn::Context;
use flotilla_state_machine::GroupApplied;
use flotilla_storage::store::MergePayments;
use flotilla_types::{GroupId, IdMap, Instant, LogIndex};
use std::time::Duration;

/// When writes get a price, so many bytes pass before they are paid for.
const CREDIT_BYTES: u64 = 256 << 10;
/// Slow merges pay for this in about a second.
pub(super) const SMALL_BYTES: usize = 64 << 10;
/// Appends may run ahead by this part of the bytes that were merged since the start. It is the
/// price that covers the most work that a byte can cause, so restarts give no free writes.
const LOAN_PART: u64 = 32;
/// The part of the payments that is kept for the shards led here. Other leaders could use up all.
const PROPOSALS_PART: u64 = 8;
/// A prepare has locked its keys and cannot be refused, so it waits no longer than this.
pub(crate) const PREPARE_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(in crate::shards) struct MergeCredit {
    /// `None` while writes are free.
    account: Option<Account>,
    /// The end of each log at the start. An earlier run has admitted the entries up to there.
    replayed: IdMap<GroupId, LogIndex>,
}

#[derive(Debug)]
struct Account {
    payments: MergePayments,
    paid_at: Instant,
    /// The paid bytes minus the admitted ones.
    balance: i64,
    /// The same for proposals and their part of the payments. It is never positive.
    proposal_balance: i64,
    /// The last time at which a proposal could pass.
    open_at: Instant,
}

impl Account {
    fn open(payments: MergePayments, now: Instant) -> Account {
        // A start has no credit.
        let balance = payments.merged_bytes.min(CREDIT_BYTES) as i64;
        Account { payments, paid_at: now, balance, proposal_balance: 0, open_at: now }
    }

    fn pay(&mut self, payments: MergePayments, cx: &Context) {
        let paid_bytes = payments.paid_bytes - self.payments.paid_bytes;
        self.payments = payments;
        self.paid_at = cx.now.instant;
        let saved_max = (cx.config.memory.unsynced_bytes as u64).max(CREDIT_BYTES);
        self.balance = self.balance.min(saved_max as i64) + paid_bytes as i64;
        let kept = self.proposal_balance + paid_bytes.div_ceil(PROPOSALS_PART) as i64;
        self.proposal_balance = if self.balance >= 0 { 0 } else { kept.min(0) };
    }

    fn admits_proposal(&self) -> bool {
        self.balance >= 0 || self.proposal_balance == 0
    }
}

impl MergeCredit {
    pub(in crate::shards) fn note_replayed(&mut self, group: GroupId, last: LogIndex) {
        self.replayed.insert(group, last);
    }

    pub(in crate::shards) fn admits_proposal(&self) -> bool {
        self.account.as_ref().is_none_or(Account::admits_proposal)
    }

    /// The debt that an entry leaves delays the next writes, and a restart forgets it.
    pub(super) fn entry_bytes_max(&self) -> usize {
        self.account.as_ref().map_or(usize::MAX, |account| account.balance.max(0) as usize)
    }

    /// A leader has admitted these entries already, so they may borrow. Leaders then stop before
    /// their followers do, and a follower catches up after an absence.
    pub(super) fn admits_append(&self, cx: &Context) -> bool {
        let Some(account) = &self.account else { return true };
        let loan_max = cx.config.memory.entry_bytes() as u64;
        account.balance >= -((account.payments.merged_bytes / LOAN_PART).min(loan_max) as i64)
    }

    pub(in crate::shards) fn charge_proposal(&mut self, bytes: usize, now: Instant) {
        let Some(account) = &mut self.account else { return };
        if account.admits_proposal() {
            account.open_at = now;
        }
        account.balance -= bytes as i64;
        account.proposal_balance -= bytes as i64;
    }

    pub(super) fn charge_append(&mut self, bytes: usize) {
        if let Some(account) = &mut self.account {
            account.balance -= bytes as i64;
        }
    }

    /// A small entry can rewrite a large value. Call this before the replica adopts the result.
    pub(in crate::shards) fn charge_rows(&mut self, replica: &Replica, result: &GroupApplied) {
        let Some(account) = &mut self.account else { return };
        let replayed = self.replayed.get(&replica.key().group);
        if replayed.is_some_and(|last| replica.applied().index() < *last) {
            return;
        }
        let bytes = result.effort.extra_row_bytes as i64;
        account.balance -= bytes;
        if replica.is_leader() {
            account.proposal_balance -= bytes;
        }
    }

    /// Whether a sweep may follow the last one at once. It gets only what writes leave over.
    pub(in crate::shards) fn admit_sweep(&mut self) -> bool {
        let Some(account) = &mut self.account else { return true };
        let is_paid = account.balance >= SMALL_BYTES as i64;
        if is_paid {
            account.balance -= SMALL_BYTES as i64;
        }
        is_paid
    }

    /// Whether a prepare would probably use up its time. Since it passes then, the debt would grow.
    pub(in crate::shards) fn refuses_prepare(&self, leader: &Replica, now: Instant) -> bool {
        let closed = self.account.as_ref().filter(|account| !account.admits_proposal());
        let Some(account) = closed else { return false };
        let oldest = leader.clients.pending_since().unwrap_or(now);
        now >= account.open_at.min(oldest) + PREPARE_WAIT_MAX
    }

    /// `None` makes writes free again.
    pub(in crate::shards) fn handle_payments(
        &mut self,
        payments: Option<MergePayments>,
        cx: &Context,
    ) {
        match (&mut self.account, payments) {
            (Some(account), Some(payments)) => account.pay(payments, cx),
            (account, _) => *account = payments.map(|first| Account::open(first, cx.now.instant)),
        }
    }

    /// The time since the last payment, if the debt is above this limit.
    pub(super) fn unpaid_for(&self, debt_bytes_max: usize, now: Instant) -> Option<Duration> {
        let account = self.account.as_ref()?;
        (-account.balance > debt_bytes_max as i64).then(|| now.saturating_since(account.paid_at))
    }
}
