//! Enforces a shard's part of the limit of one database.

use super::brake::{Brake, Rate};
use super::victims::{SAMPLE_FACTOR, Victims};
use crate::turn::Context;
use flotilla_protocol::databases::{
    Allowance, Candidate, DatabaseUsage, Limit, WaitCause, portion,
};
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_protocol::terms::Relief;
use flotilla_search::Definition;
use flotilla_state_machine::read::databases::CandidateSearch;
use flotilla_types::{
    ByteSize, Change, Edit, Instant, Key, LimitFactor, LogIndex, Mutation, Operation, Pages, Slots,
    Space, Transaction, Version,
};
use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

/// After this time without an allowance, the shard treats its last one as the limit.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Writers wait while a cache exceeds its allowance by this part, with the writes in flight.
const MARGIN_PART: u64 = 12;
/// Indexes get no further rows once their database has this many times its quota.
const INDEXED_QUOTAS_MAX: u64 = 2;
/// An eviction frees this part of the allowance in advance, so that not each write needs one.
const ADVANCE_PART: u64 = 64;
const ADVANCE_BYTES_MAX: usize = 256 << 10;
/// Within this time, the allowances follow a split or a merge.
const RESHARDING_TIME: Duration = Duration::from_secs(2);
/// What a row and its later eviction cost, besides the key and the value.
const ROW_BYTES: u64 = 64;
const HALF_LIFE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Limiter {
    pub(crate) database: Space,
    pub(super) limit: Limit,
    allowance: Allowance,
    granted_at: Instant,
    is_allowance_stale: bool,
    slots: Option<Slots>,
    factor: LimitFactor,
    /// The bytes of the shard's keys when its slots changed, and until when it may keep them.
    kept: (u64, Instant),
    /// As of the last applied entry.
    pub(super) usage: DatabaseUsage,
    /// The part of its bytes that is not in index rows.
    pub(super) bytes_of_keys: u64,
    /// The admitted bytes, by the entry that probably has them.
    unapplied: VecDeque<(LogIndex, u64)>,
    /// The size of the whole database, on which the allowance is based.
    total_bytes: u64,
    brake: Brake,
    /// Why a writer of a cache has last had to wait. The report of that clears it.
    pub(super) last_wait: Cell<Option<WaitCause>>,
    halved_at: Instant,
    victims: Victims,
}

/// The length of a value, if it is known to be large.
type LengthOf<'a> = &'a dyn Fn(&Key) -> Option<u64>;

/// What the node knows at a tick.
pub(super) struct TickInput {
    /// The time of its arrival, the allowance, and the size of the whole database.
    pub(super) granted: Option<(Instant, Allowance, u64)>,
    /// What this node's disk can take for one shard, in bytes per second.
    pub(super) own_rate: Option<u64>,
    /// Set while a backup lags.
    pub(super) backup_rate: Option<Rate>,
    pub(super) mark_bytes_max: usize,
    pub(super) factor: LimitFactor,
}

impl Limiter {
    /// Until its first allowance, a shard keeps its bytes, and may grow to an even part.
    pub(super) fn new(database: Space, limit: Limit, bytes: u64, cx: &Context) -> Limiter {
        let even = limit.bytes_max / u64::from(cx.slots.shard_count());
        let now = cx.now.instant;
        Limiter {
            database,
            limit,
            allowance: Allowance { bytes: bytes.max(even), ..Allowance::default() },
            granted_at: now,
            is_allowance_stale: false,
            slots: None,
            factor: LimitFactor::ONE,
            kept: (0, now),
            usage: DatabaseUsage { bytes, ..DatabaseUsage::default() },
            bytes_of_keys: bytes,
            unapplied: VecDeque::new(),
            total_bytes: bytes,
            brake: Brake::default(),
            last_wait: Cell::new(None),
            halved_at: now,
            victims: Victims::default(),
        }
    }

    pub(super) fn tick(&mut self, around: TickInput, cx: &Context) {
        let now = cx.now.instant;
        self.factor = around.factor;
        if let Some(granted) = around.granted {
            (self.granted_at, self.allowance, self.total_bytes) = granted;
        }
        self.is_allowance_stale = now >= self.granted_at.max(cx.awake_since) + SILENCE_MAX;
        if now >= self.halved_at + HALF_LIFE {
            self.halved_at = now;
            self.usage.recently_written_bytes /= 2;
            self.usage.recently_evicted_bytes /= 2;
        }
        if !self.limit.is_cache {
            return;
        }
        self.victims.marks.plan_size(self.usage.keys, around.mark_bytes_max);
        if self.is_allowance_stale {
            self.allowance.bytes_per_second = around.own_rate;
        }
        let disk_rate = self.allowance.bytes_per_second.map(Rate::of_disk);
        self.brake.tick([disk_rate, around.backup_rate], now);
    }

    /// The keys that arrive with new slots do not count as surplus. Nor do their index rows, which
    /// can follow later. `bytes` includes those rows.
    pub(super) fn note_slots(&mut self, slots: Option<Slots>, bytes: u64, now: Instant) {
        if std::mem::replace(&mut self.slots, slots) != slots {
            self.kept = (self.bytes_of_keys, now + RESHARDING_TIME);
        }
        let (kept_bytes, until) = self.kept;
        if self.granted_at < until {
            let index_bytes = bytes.saturating_sub(self.bytes_of_keys);
            self.allowance.bytes = self.allowance.bytes.max(kept_bytes + index_bytes);
        }
    }

    /// Returns whether writers have waited for these entries, and may continue.
    pub(super) fn note_applied(&mut self, usage: DatabaseUsage, index: LogIndex) -> bool {
        let was_throttled = self.is_throttled();
        self.usage = DatabaseUsage { keys: usage.keys, bytes: usage.bytes, ..self.usage };
        self.unapplied.retain(|(entry, _)| *entry > index);
        was_throttled && !self.is_throttled()
    }

    fn expected_bytes(&self) -> u64 {
        self.usage.bytes + self.unapplied.iter().map(|(_, bytes)| bytes).sum::<u64>()
    }

    fn is_full(&self) -> bool {
        if self.is_allowance_stale {
            self.usage.bytes > self.allowance.bytes
        } else {
            self.allowance.is_full
        }
    }

    /// Whether writers wait. Those of a full quota are refused instead, unless they drain it.
    fn is_throttled(&self) -> bool {
        if self.limit.is_cache {
            return self.wait_cause(|| 0).is_some();
        }
        !self.is_full() && self.expected_bytes() > self.allowance.bytes
    }

    /// `None` unless it is a cache in which a write of this size must wait.
    fn wait_cause(&self, bytes: impl FnOnce() -> u64) -> Option<WaitCause> {
        let allowed = self.allowance.bytes;
        let overflows =
            self.limit.is_cache && self.expected_bytes() > allowed + allowed / MARGIN_PART;
        self.brake.cause(bytes).or(overflows.then_some(WaitCause::Eviction))
    }

    pub(crate) fn delays(&self, request: &Request, length_of: LengthOf, cx: &Context) -> bool {
        if !request.adds_to(self.database) {
            return false;
        }
        // A backup needs a moment without writes and locks, and a prepare has locks elsewhere.
        if cx.is_paused() {
            return request.prepare().is_none();
        }
        let cause = self.wait_cause(|| self.row_bytes(request, length_of));
        self.last_wait.update(|last| cause.or(last));
        cause.is_some() || self.is_throttled()
    }

    pub(crate) fn last_wait(&self) -> Option<WaitCause> {
        self.last_wait.get()
    }

    pub(crate) fn refusal(&self, request: &Request, relief: Relief) -> Option<Failure> {
        if self.limit.is_cache || !self.is_full() {
            return None;
        }
        if !request.adds_to(self.database) && !self.defines_index(request) {
            return None;
        }
        // Reports lag, so this shard's growth since the last one counts too.
        let bytes = self.total_bytes + self.expected_bytes().saturating_sub(self.allowance.bytes);
        let extent = match relief {
            Relief::None => "reached",
            Relief::Worker if bytes >= self.limit.worker_bytes_max() => {
                "used the room for workers above"
            }
            Relief::Worker | Relief::Drain | Relief::Removal => return None,
        };
        let db = self.database.number();
        let quota = ByteSize(self.limit.bytes_max);
        let detail = if self.is_allowance_stale {
            format!(
                "a shard has used its part of the quota of database {db}, and reaches no control \
                 leader: see `flotilla cluster status`"
            )
        } else {
            format!(
                "database {db} has {extent} its quota of {quota}: delete data, or raise it with \
                 `flotilla db set {db} --bytes-max SIZE`"
            )
        };
        Some(Failure::not_applied(FailureReason::DatabaseFull, detail))
    }

    /// A definition is outside of its database, but the rows of its index count there.
    fn defines_index(&self, request: &Request) -> bool {
        let Request::Write(Mutation { key, change: Change::Put { .. }, .. }) = request else {
            return false;
        };
        key.space().is_internal() && Definition::range_of(self.database).contains(key.as_bytes())
    }

    /// `bytes` are those of the shard. Reports lag, so each shard is taken to have grown like it.
    pub(super) fn admits_index_rows(&self, bytes: u64, cx: &Context) -> bool {
        let growth = bytes.saturating_sub(self.allowance.bytes);
        let total = self.total_bytes + growth * u64::from(cx.slots.shard_count());
        self.limit.is_cache || total < self.limit.bytes_max.saturating_mul(INDEXED_QUOTAS_MAX)
    }

    /// Call this for each request that runs. `next` is the index of the next entry.
    pub(crate) fn note_request(&mut self, request: &Request, length_of: LengthOf, next: LogIndex) {
        if self.limit.is_cache {
            for key in read_keys(request).filter(|key| key.space() == self.database) {
                self.victims.marks.mark(key);
            }
        }
        if !request.adds_to(self.database) {
            return;
        }
        let own_bytes = || request.mutations().map(Mutation::data_bytes).sum();
        let bytes = request.transaction().map_or_else(own_bytes, Transaction::data_bytes) as u64;
        self.usage.recently_written_bytes += bytes;
        if self.limit.is_cache {
            self.brake.charge(self.row_bytes(request, length_of));
        }
        let bytes = bytes + request.transaction().map_or(0, |one| moved_bytes(one, self.database));
        // A new leader may have replaced later entries.
        self.unapplied.retain(|(entry, _)| *entry <= next);
        match self.unapplied.back_mut() {
            Some((entry, sum)) if *entry == next => *sum += bytes,
            _ => self.unapplied.push_back((next, bytes)),
        }
    }

    /// The disk and a backup get whole rows, however small their edits are. An edited string whose
    /// length is unknown here counts with the mean size of the cache's keys.
    fn row_bytes(&self, request: &Request, length_of: LengthOf) -> u64 {
        let mean = self.usage.bytes.checked_div(self.usage.keys);
        let bytes_of = |write: &Mutation| {
            // It shares the rows of an earlier write.
            if write.amendment().is_some() {
                return ROW_BYTES + write.data_bytes() as u64;
            }
            let old = if write.rewrites_value() { length_of(&write.key).or(mean) } else { None };
            ROW_BYTES + write.key.as_bytes().len() as u64 + write.length_after(old).unwrap_or(0)
        };
        request.mutations().map(bytes_of).sum()
    }

    /// The bytes of keys and values to evict now.
    fn surplus(&self) -> u64 {
        let allowed = self.allowance.bytes;
        if !self.limit.is_cache || !self.is_full() || self.usage.bytes <= allowed {
            return 0;
        }
        let advance_max = self.factor.times(ADVANCE_BYTES_MAX) as u64;
        let bytes = self.usage.bytes - allowed + (allowed / ADVANCE_PART).min(advance_max);
        portion(bytes, self.bytes_of_keys, self.usage.bytes).max(1)
    }

    pub(super) fn next_search(&self) -> Option<CandidateSearch> {
        let bytes = self.surplus() * SAMPLE_FACTOR as u64;
        (bytes > 0).then(|| CandidateSearch {
            database: self.database,
            after: self.victims.cursor(),
            bytes,
        })
    }

    /// `version` is the shard's latest.
    pub(super) fn choose_victims(
        &mut self,
        found: Vec<Candidate>,
        version: Version,
    ) -> Vec<(Key, Version)> {
        let chosen = self.victims.choose(found, self.surplus(), version, self.factor);
        self.usage.recently_evicted_bytes += chosen.iter().map(|victim| victim.bytes).sum::<u64>();
        chosen.into_iter().map(|victim| (victim.key, victim.version)).collect()
    }
}

/// A call shows the keys that it has read as checks.
fn read_keys(request: &Request) -> impl Iterator<Item = &Key> {
    let of_transaction = request.transaction().into_iter().flat_map(|transaction| {
        let reads = transaction
            .operations()
            .filter(|one| one.is_get() || matches!(one, Operation::Head(_)));
        transaction.checks.iter().map(|check| &check.key).chain(reads.map(Operation::key))
    });
    request.get_keys().iter().chain(of_transaction)
}

/// `MOVE` writes only the head of a large collection, but its pages enter the database too.
fn moved_bytes(transaction: &Transaction, database: Space) -> u64 {
    let mut is_move = false;
    let mut bytes = 0;
    for operation in transaction.operations() {
        let Operation::Write(write) = operation else { continue };
        match write.as_edit() {
            Some(Edit::Detach) => is_move |= write.key.space() != database,
            Some(Edit::Store { tag, prefix: 0, middle, suffix: 0, .. })
                if write.key.space() == database =>
            {
                bytes += Pages::bytes_below(*tag, middle)
            }
            _ => {}
        }
    }
    if is_move { bytes } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::context;

    #[test]
    fn index_rows_of_new_slots_are_no_surplus_but_new_keys_are() {
        let cx = context();
        let limit = Limit { bytes_max: 1_000, is_cache: true };
        let mut limiter = Limiter::new(Space::DEFAULT, limit, 0, &cx);
        limiter.allowance = Allowance { bytes: 1_000, is_full: true, ..Allowance::default() };
        let mut has_surplus = |bytes_of_keys, index_bytes| {
            let bytes = bytes_of_keys + index_bytes;
            limiter.bytes_of_keys = bytes_of_keys;
            limiter.note_slots(Some(Slots::ALL), bytes, cx.now.instant);
            limiter.note_applied(DatabaseUsage { bytes, ..DatabaseUsage::default() }, LogIndex(1));
            limiter.surplus() > 0
        };
        assert!(!has_surplus(2_000, 1_000));
        assert!(!has_surplus(2_000, 6_000));
        assert!(has_surplus(2_100, 6_300));
    }
}
