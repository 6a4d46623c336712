//! Enforces a shard's part of the limit of one database.

use super::victims::{SAMPLE_FACTOR, Victims};
use crate::turn::Context;
use flotilla_protocol::databases::{Allowance, Candidate, DatabaseUsage, Limit, portion};
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_state_machine::read::databases::CandidateSearch;
use flotilla_types::{
    ByteSize, Edit, Instant, Key, LogIndex, Operation, Pages, Slots, Space, Transaction, Version,
};
use std::collections::VecDeque;
use std::time::Duration;

/// After this time without an allowance, the shard treats its last one as the limit.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Writers wait while a cache exceeds its allowance by this part, with the writes in flight.
const MARGIN_PART: u64 = 12;
/// An eviction frees this part of the allowance in advance, so that not each write needs one.
const ADVANCE_PART: u64 = 64;
const ADVANCE_BYTES_MAX: u64 = 256 << 10;
/// Within this time, the allowances follow a split or a merge.
const RESHARDING_TIME: Duration = Duration::from_secs(2);
const HALF_LIFE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Limiter {
    pub(crate) database: Space,
    pub(super) limit: Limit,
    allowance: Allowance,
    granted_at: Instant,
    is_allowance_stale: bool,
    slots: Option<Slots>,
    /// The bytes that the shard had when its slots changed, and until when it may keep them.
    kept: (u64, Instant),
    /// As of the last applied entry.
    pub(super) usage: DatabaseUsage,
    /// The admitted bytes, by the entry that probably has them.
    unapplied: VecDeque<(LogIndex, u64)>,
    /// The bytes that the allowance's rate still admits.
    credit: i64,
    backup_lags: bool,
    ticked_at: Instant,
    halved_at: Instant,
    victims: Victims,
}

/// What the node knows at a tick.
pub(super) struct TickInput {
    pub(super) granted: Option<(Instant, Allowance)>,
    /// What this node's disk can take for one shard, in bytes per second.
    pub(super) own_rate: Option<u64>,
    pub(super) backup_lags: bool,
    pub(super) mark_bytes_max: usize,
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
            kept: (0, now),
            usage: DatabaseUsage { bytes, ..DatabaseUsage::default() },
            unapplied: VecDeque::new(),
            credit: 0,
            backup_lags: false,
            ticked_at: now,
            halved_at: now,
            victims: Victims::default(),
        }
    }

    pub(super) fn tick(&mut self, around: TickInput, cx: &Context) {
        let now = cx.now.instant;
        if let Some(granted) = around.granted {
            (self.granted_at, self.allowance) = granted;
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
        self.backup_lags = around.backup_lags;
        self.victims.marks.plan_size(self.usage.keys, around.mark_bytes_max);
        if self.is_allowance_stale {
            self.allowance.bytes_per_second = around.own_rate;
        }
        let Some(rate) = self.allowance.bytes_per_second else {
            self.credit = 0;
            return;
        };
        let elapsed_ms = (now - self.ticked_at).as_millis() as u64;
        self.ticked_at = now;
        self.credit = self
            .credit
            .saturating_add_unsigned(portion(rate, elapsed_ms, 1_000))
            .min((rate / 4) as i64);
    }

    /// The keys that arrive with new slots do not count as surplus.
    pub(super) fn note_slots(&mut self, slots: Option<Slots>, bytes: u64, now: Instant) {
        if std::mem::replace(&mut self.slots, slots) != slots {
            self.kept = (bytes, now + RESHARDING_TIME);
        }
        let (kept_bytes, until) = self.kept;
        if self.granted_at < until {
            self.allowance.bytes = self.allowance.bytes.max(kept_bytes);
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
        let allowed = self.allowance.bytes;
        if !self.limit.is_cache {
            return !self.is_full() && self.expected_bytes() > allowed;
        }
        self.backup_lags
            || self.credit < 0
            || self.expected_bytes() > allowed + allowed / MARGIN_PART
    }

    pub(crate) fn delays(&self, request: &Request, cx: &Context) -> bool {
        // A backup needs a moment without writes and locks, and a prepare has locks elsewhere.
        let must_wait =
            if cx.is_paused() { request.prepare().is_none() } else { self.is_throttled() };
        must_wait && request.adds_to(self.database)
    }

    pub(crate) fn refusal(&self, request: &Request) -> Option<Failure> {
        if self.limit.is_cache || !self.is_full() || !request.adds_to(self.database) {
            return None;
        }
        let db = self.database.number();
        let quota = ByteSize(self.limit.bytes_max);
        let detail = if self.is_allowance_stale {
            format!(
                "a shard has used its part of the quota of database {db}, and reaches no control \
                 leader: see `flotilla cluster status`"
            )
        } else {
            format!(
                "database {db} has reached its quota of {quota}: delete data, or raise it with \
                 `flotilla db set {db} --bytes-max SIZE`"
            )
        };
        Some(Failure::not_applied(FailureReason::DatabaseFull, detail))
    }

    /// Call this for each request that runs. `next` is the index of the next entry.
    pub(crate) fn note_request(&mut self, request: &Request, next: LogIndex) {
        if self.limit.is_cache {
            for key in read_keys(request).filter(|key| key.space() == self.database) {
                self.victims.marks.mark(key);
            }
        }
        if !request.adds_to(self.database) {
            return;
        }
        let bytes =
            request.transaction().map_or_else(|| request.bytes(), Transaction::data_bytes) as u64;
        self.usage.recently_written_bytes += bytes;
        if self.allowance.bytes_per_second.is_some() {
            self.credit -= bytes as i64;
        }
        let bytes = bytes + request.transaction().map_or(0, |one| moved_bytes(one, self.database));
        // A new leader may have replaced later entries.
        self.unapplied.retain(|(entry, _)| *entry <= next);
        match self.unapplied.back_mut() {
            Some((entry, sum)) if *entry == next => *sum += bytes,
            _ => self.unapplied.push_back((next, bytes)),
        }
    }

    /// The bytes to evict now.
    fn surplus(&self) -> u64 {
        let allowed = self.allowance.bytes;
        if !self.limit.is_cache || !self.is_full() || self.usage.bytes <= allowed {
            return 0;
        }
        self.usage.bytes - allowed + (allowed / ADVANCE_PART).min(ADVANCE_BYTES_MAX)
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
        let chosen = self.victims.choose(found, self.surplus(), version);
        self.usage.recently_evicted_bytes += chosen.iter().map(|victim| victim.bytes).sum::<u64>();
        chosen.into_iter().map(|victim| (victim.key, victim.version)).collect()
    }
}

/// A call shows the keys that it has read as checks.
fn read_keys(request: &Request) -> impl Iterator<Item = &Key> {
    let of_transaction = request.transaction().into_iter().flat_map(|transaction| {
        let reads = transaction.operations().filter(|operation| operation.is_get());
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
