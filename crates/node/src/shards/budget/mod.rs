//! Keeps the replicas within their shares of the memory (docs/decisions/0043-memory-of-shards.md).
//!
//! Pressure travels backwards. A slow store or log leaves no room for entries, so followers drop
//! appends and leaders hold writes back (`entries`). The writes then wait, and are refused only if
//! too many do (`waiting`). After each checkpoint, `purge` frees entries again. Those that a
//! member lacks (`needed`) stay in the log on disk. A backlog of `merges` also leaves no room.

pub(super) mod entries;
pub(super) mod merges;
pub(super) mod needed;
pub(super) mod purge;
pub(super) mod waiting;

use super::replica::Replica;
use super::requests::has_request_id;
use crate::shards::replica::table::Replicas;
use crate::shards::replica::waiting::locks::LOCKS_FULL;
use crate::turn::Context;
use entries::WaitingAppend;
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_protocol::session::KEPT_BYTES_MAX;
use flotilla_types::{Instant, Transaction};
use merges::{MergeCredit, SMALL_BYTES};
use std::collections::VecDeque;
use std::time::Duration;

/// The memory that the replicas use, and the work that waits for more. Each tick counts the sums
/// again, so a request never has to.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// All entries in memory, with those that arrived since the last count.
    entry_bytes: usize,
    /// The entries that the present leaders here have proposed and not applied yet.
    proposed_bytes: usize,
    idempotency_bytes: usize,
    session_bytes: usize,
    /// Prepared transactions that take so long that their clients may have left.
    stuck_lock_bytes: usize,
    /// Requests that other nodes have forwarded since the waiting ones were last counted.
    arrived_bytes: usize,
    /// Whether the entries had filled their share at the last count.
    is_full: bool,
    /// The last time that an append passed without using the reserve for small entries.
    advanced_at: Instant,
    /// Whether writes wait for room.
    has_held_writes: bool,
    /// Oldest first. Only the last one of a group can be dropped.
    waiting: VecDeque<WaitingAppend>,
    pub(super) merges: MergeCredit,
}

impl Budget {
    pub(super) fn count(&mut self, replicas: &Replicas, cx: &Context) {
        self.entry_bytes = 0;
        self.proposed_bytes = 0;
        self.idempotency_bytes = 0;
        self.session_bytes = 0;
        self.stuck_lock_bytes = 0;
        for replica in replicas.values() {
            self.entry_bytes += replica.group.entries_bytes();
            self.idempotency_bytes += replica.applied().idempotency().bytes;
            self.session_bytes += replica.applied().session_bytes();
            self.stuck_lock_bytes += replica.waiting.locks().stuck_bytes(cx.now.instant);
            if replica.is_leader() {
                self.proposed_bytes += replica.clients.proposed_bytes();
            }
        }
        self.is_full = self.entry_bytes >= cx.config.memory.entry_bytes();
    }

    /// Why there is no memory for the state that a write would leave behind. Waiting would not
    /// help, because that state lasts for minutes.
    pub(super) fn lack_of_memory(
        &self,
        replica: &Replica,
        write: &Request,
        replicas: &Replicas,
        cx: &Context,
    ) -> Option<Failure> {
        let memory = &cx.config.memory;
        if self.stuck_lock_bytes > memory.waiting_bytes
            && let Some(prepare) = write.prepare()
            && replica.waiting.locks().stuck_bytes_for(prepare, cx.now.instant)
                > replicas.fair_part(memory.waiting_bytes)
        {
            return Some(Failure::not_applied(FailureReason::Overloaded, LOCKS_FULL));
        }
        if self.session_bytes > memory.session_bytes()
            && replica.applied().session_bytes() > replicas.fair_part(memory.session_bytes())
            && write.transaction().is_some_and(may_keep_values)
        {
            return Some(Failure::sessions_are_full());
        }
        // Only entries remove old records, so a write must pass once it would do that.
        if self.idempotency_bytes > memory.idempotency_bytes
            && has_request_id(write)
            && replica.applied().idempotency().bytes > replicas.fair_part(memory.idempotency_bytes)
            && replica.time(cx) < replica.applied().idempotency().frees_at
        {
            return Some(Failure::not_applied(
                FailureReason::Overloaded,
                "the shard's leader has no memory for more idempotency keys: try again later, or \
                 raise --memory-bytes",
            ));
        }
        None
    }

    /// If writes wait for merges or run ahead of them: for how long those have made no progress.
    pub(super) fn merges_awaited_for(&self, now: Instant) -> Option<Duration> {
        let is_waiting = self.has_held_writes || self.has_waiting_appends();
        let debt_bytes_max = if is_waiting { 0 } else { SMALL_BYTES };
        self.merges.unpaid_for(debt_bytes_max, now)
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }
}

fn may_keep_values(transaction: &Transaction) -> bool {
    let mut bodies = transaction.kept_replies().filter_map(|kept| kept.body.as_ref());
    (transaction.has_gets() && !transaction.is_read_only())
        || bodies.any(|body| body.len() > KEPT_BYTES_MAX)
}
