//! The clients that wait for one replica: for a proposal, for a commit, or for a read.

use super::delay::Delay;
use super::touched_keys::{KeyBit, TouchedKeys};
use crate::peers::MERGE_BACKLOG;
use crate::shards::budget::merges::PREPARE_WAIT_MAX;
use crate::shards::replica::kinds::{ShardRequest, WriteRequest};
use crate::shards::replica::waiting::rewrites::Cost;
use crate::turn::effect::Waiter;
use crate::turn::{Context, Turn};
use flotilla_consensus::Group;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::session::SessionStep;
use flotilla_protocol::transaction::ShardWrite;
use flotilla_state_machine::MutationBatch;
use flotilla_types::{GroupId, Instant, Key, KeyRange, LogIndex, Slots, Term, Timestamp};
use std::collections::VecDeque;

/// The space for writes that a shard keeps after a burst.
const IDLE_CAPACITY: usize = 64;
const SEARCHED_KEYS_MAX: usize = 256;

/// A request that waits for a leadership check, for the apply thread or for locks.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "requests are the usual case")]
pub(crate) enum Waiting {
    Request(Waiter, ShardRequest),
    /// The shard's share of a part of a scan. If it cannot be read, the part itself notices.
    Scan {
        part: u64,
        range: KeyRange,
        slots: Slots,
        expires: Instant,
    },
}

impl Waiting {
    pub(crate) fn expires(&self) -> Instant {
        let (Waiting::Request(Waiter { expires, .. }, _) | Waiting::Scan { expires, .. }) = self;
        *expires
    }

    /// Refuses the request if its deadline has passed, and returns whether it did.
    pub(crate) fn expire(
        &self,
        now: Instant,
        reason: FailureReason,
        detail: &str,
        turn: &mut Turn,
    ) -> bool {
        let is_over = self.expires() <= now;
        if is_over && let Waiting::Request(waiter, _) = self {
            turn.refuse(waiter.to, reason, detail);
        }
        is_over
    }

    /// Sends it to the shard's leader. For scans, see `ScanParts::refuse`.
    pub(crate) fn route(self, group: GroupId, turn: &mut Turn) {
        if let Waiting::Request(waiter, request) = self {
            turn.route(group, waiter, request.into_request());
        }
    }
}

/// A write that is not proposed yet.
#[derive(Debug)]
struct Pending {
    waiter: Waiter,
    request: WriteRequest,
    cost: Cost,
    /// Its first tick.
    since: Option<Instant>,
    /// A prepare has locked its keys, and only its entry releases them. Later writes may rely on a
    /// decision.
    is_refusable: bool,
}

impl Pending {
    fn has_held_locks_too_long(&self, now: Instant) -> bool {
        !self.is_refusable && self.since.is_some_and(|since| now >= since + PREPARE_WAIT_MAX)
    }

    /// The other steps are small, and may release locks or memory.
    fn yields_to_locks(&self) -> bool {
        self.is_refusable && (self.request.keys().next().is_some() || self.request.copies_rows())
    }
}

/// A proposed entry, and a waiter for each of its mutations. A waiter whose time ran out is `None`.
#[derive(Debug)]
struct Proposed {
    index: LogIndex,
    term: Term,
    /// The leader's time in the entry.
    time: Timestamp,
    bytes: usize,
    cost: Cost,
    keys: TouchedKeys,
    waiters: Vec<Option<Waiter>>,
}

/// Invariant: `proposed` rises in term, and in index within a term. A later term can begin at an
/// earlier index, where another leader replaced this one's entries. [`Clients::note_proposed`]
/// asserts the order.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// Writes to propose at the end of this turn.
    pending: Vec<Pending>,
    proposed: VecDeque<Proposed>,
    proposed_bytes: usize,
    /// The cost of `pending` and `proposed`.
    in_flight: Cost,
    /// Reads that wait for the next leadership check.
    reads: Vec<Waiting>,
    /// Reads that can run once an index is applied, in rising order.
    confirmed_reads: VecDeque<(LogIndex, Waiting)>,
}

impl Clients {
    pub(super) fn in_flight(&self) -> Cost {
        self.in_flight
    }

    pub(crate) fn add_write(&mut self, waiter: Waiter, request: WriteRequest, cost: Cost) {
        self.in_flight.include(cost);
        let is_refusable = request.prepare().is_none();
        self.pending.push(Pending { waiter, request, cost, since: None, is_refusable });
    }

    pub(super) fn keep_last_write(&mut self) {
        self.pending.last_mut().expect("a write was just added").is_refusable = false;
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn pending_keys(&self) -> impl Iterator<Item = &Key> {
        self.pending.iter().flat_map(|write| write.request.keys())
    }

    /// Also true if more than [`SEARCHED_KEYS_MAX`] keys are pending.
    pub(super) fn may_have_pending(&self, keys: &[Key]) -> bool {
        let keys = TouchedKeys::of(keys);
        let mut pending = self.pending_keys();
        let mut searched = pending.by_ref().take(SEARCHED_KEYS_MAX);
        searched.any(|key| keys.may_contain(KeyBit::of(key))) || pending.next().is_some()
    }

    /// The last proposed entry that may change one of the keys, or 0.
    pub(crate) fn last_proposal_of<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> LogIndex {
        let last_of = |bit| self.proposed.iter().rfind(|entry| entry.keys.may_contain(bit));
        let entries = keys.map(KeyBit::of).filter_map(last_of);
        entries.map(|entry| entry.index).max().unwrap_or(LogIndex(0))
    }

    /// Whether the next write may use a reserve of this size. An overdue prepare always may: it
    /// cannot be refused, and its abort waits behind it.
    pub(crate) fn next_write_fits(&self, reserve_bytes: usize, now: Instant) -> bool {
        let Some(next) = self.pending.first() else { return false };
        let is_overdue_prepare = !next.is_refusable && next.waiter.expires <= now;
        is_overdue_prepare || next.request.bytes() <= reserve_bytes
    }

    /// Since when the next write waits, if that is at least a tick.
    pub(crate) fn pending_since(&self) -> Option<Instant> {
        self.pending.first()?.since
    }

    /// Whether locks depend on the next write, so that it must not wait for merges any longer.
    pub(crate) fn is_next_write_urgent(&self, now: Instant) -> bool {
        let Some(next) = self.pending.first().filter(|next| !next.yields_to_locks()) else {
            return false;
        };
        let is_decision = !next.is_refusable && next.request.prepare().is_none();
        is_decision || self.pending.iter().any(|write| write.has_held_locks_too_long(now))
    }

    /// Refuses the writes before a prepare or a decision that has waited too long for merges. It
    /// cannot pass them, because they may have the same keys.
    pub(crate) fn clear_way_for_locks(&mut self, now: Instant, turn: &mut Turn) {
        let is_late = |write: &Pending| write.has_held_locks_too_long(now);
        let Some(last) = self.pending.iter().rposition(is_late) else { return };
        for write in self.pending.extract_if(..last, |write| write.yields_to_locks()) {
            self.in_flight.exclude(write.cost);
            turn.stats.refused += 1;
            turn.refuse(write.waiter.to, FailureReason::Overloaded, MERGE_BACKLOG);
        }
    }

    /// Refuses the pending writes whose clients have left, and returns whether there were any.
    pub(crate) fn refuse_abandoned(&mut self, cx: &Context, turn: &mut Turn) -> bool {
        let count = self.pending.len();
        self.refuse_writes(|waiter| waiter.end_if_abandoned(cx), turn);
        self.pending.len() < count
    }

    /// If the request settles attempts, refuses those that are pending. In the log, it would come
    /// too late to cancel them.
    pub(crate) fn refuse_settled_by(&mut self, request: &Request, cx: &Context, turn: &mut Turn) {
        let Request::WriteShard(_, step) = request else { return };
        let ShardWrite::Session(SessionStep::Settle { next, numbers }) = &**step else { return };
        let refusal = |waiter: &Waiter| {
            let ticket = waiter.ticket?;
            let is_of_session = ticket.node == next.node && ticket.run == next.run;
            let is_named =
                ticket.number < next.done || numbers.binary_search(&ticket.number).is_ok();
            if !is_of_session || ticket.group != next.group || !is_named {
                return None;
            }
            let departure = if waiter.is_of_peer() { None } else { waiter.end_if_abandoned(cx) };
            Some(departure.unwrap_or_else(|| Failure::ticket_refused(next.node, next.done)))
        };
        self.refuse_writes(refusal, turn);
    }

    fn refuse_writes(&mut self, refusal: impl Fn(&Waiter) -> Option<Failure>, turn: &mut Turn) {
        self.remove_writes(|waiter| {
            let Some(failure) = refusal(waiter) else { return false };
            turn.answer(waiter.to, Reply::Failed(failure));
            true
        });
    }

    /// The writes that wait here and can still be refused as not applied.
    pub(super) fn refusable_writes(&self) -> impl Iterator<Item = (&Waiter, &Request)> {
        let pending = self.pending.iter().filter(|write| write.is_refusable);
        pending.map(|write| (&write.waiter, &*write.request))
    }

    /// Removes those of the refusable writes for which `refuse` returns true.
    pub(super) fn remove_writes(&mut self, mut refuse: impl FnMut(&Waiter) -> bool) {
        let is_refused = |write: &mut Pending| write.is_refusable && refuse(&write.waiter);
        for write in self.pending.extract_if(.., is_refused) {
            self.in_flight.exclude(write.cost);
        }
    }

    /// Adds pending writes to an entry until it is full, but at least one. Returns their number.
    pub(crate) fn fill(&self, entry: &mut MutationBatch, bytes_max: usize) -> usize {
        let mut bytes = 0;
        for (count, Pending { waiter, request, .. }) in self.pending.iter().enumerate() {
            bytes += request.bytes();
            if count > 0 && bytes > bytes_max {
                return count;
            }
            entry.set_ticket(waiter.ticket);
            if !request.add_to(entry) {
                return count;
            }
        }
        self.pending.len()
    }

    /// The requests of clients that the first `count` pending writes stand for.
    pub(crate) fn requests_among(&self, count: usize) -> usize {
        self.pending[..count].iter().map(|write| write.request.count()).sum()
    }

    /// Among the first `count` pending writes.
    pub(crate) fn decisions_among(&self, count: usize) -> usize {
        self.pending[..count]
            .iter()
            .filter(|write| !write.is_refusable && write.request.prepare().is_none())
            .count()
    }

    /// The first `count` pending writes were proposed as one entry.
    pub(crate) fn note_proposed(
        &mut self,
        count: usize,
        index: LogIndex,
        term: Term,
        time: Timestamp,
        bytes: usize,
    ) {
        let previous = self.proposed.back().map(|proposed| (proposed.term, proposed.index));
        assert!(previous < Some((term, index)), "entry {index} of {term} is out of order");
        let mut cost = Cost::default();
        let mut keys = TouchedKeys::default();
        let mut waiters = Vec::with_capacity(count);
        for pending in self.pending.drain(..count) {
            cost.include(pending.cost);
            keys.add(&pending.request);
            waiters.push(Some(pending.waiter));
        }
        self.proposed_bytes += bytes;
        self.proposed.push_back(Proposed { index, term, time, bytes, cost, keys, waiters });
    }

    pub(crate) fn has_proposed(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// Bytes of entries that were proposed and are not applied yet.
    pub(crate) fn proposed_bytes(&self) -> usize {
        self.proposed_bytes
    }

    /// Sends the writes that were not proposed to the shard's leader.
    pub(super) fn route_pending(&mut self, group: GroupId, turn: &mut Turn) {
        for Pending { waiter, request, cost, .. } in self.pending.drain(..) {
            self.in_flight.exclude(cost);
            turn.route(group, waiter, request.into_request());
        }
    }

    /// The entry at `index` was applied: answers its clients.
    pub(super) fn handle_results(
        &mut self,
        index: LogIndex,
        term: Term,
        results: Vec<Reply>,
        turn: &mut Turn,
    ) {
        self.settle_superseded((term, index), false, turn);
        let Some(proposed) =
            self.proposed.pop_front_if(|proposed| (proposed.index, proposed.term) == (index, term))
        else {
            return;
        };
        self.in_flight.exclude(proposed.cost);
        self.proposed_bytes -= proposed.bytes;
        assert_eq!(
            proposed.waiters.len(),
            results.len(),
            "entry {index} has one result for each mutation"
        );
        for (waiter, result) in proposed.waiters.into_iter().zip(results) {
            if let Some(waiter) = waiter {
                turn.answer(waiter.to, result);
            }
        }
    }

    /// Answers the clients of entries that were proposed before `end`, in the order of terms, then
    /// indexes, and have no result.
    ///
    /// The state machine has applied an entry of `end`'s term, and terms never fall along a log. So
    /// entries of earlier terms that were not applied never will be. After a snapshot, it is
    /// unknown which entries up to its index were applied.
    pub(crate) fn settle_superseded(
        &mut self,
        end: (Term, LogIndex),
        is_snapshot: bool,
        turn: &mut Turn,
    ) {
        while let Some(proposed) =
            self.proposed.pop_front_if(|proposed| (proposed.term, proposed.index) < end)
        {
            self.in_flight.exclude(proposed.cost);
            self.proposed_bytes -= proposed.bytes;
            let may_be_applied = proposed.index < end.1 && (is_snapshot || proposed.term == end.0);
            for waiter in proposed.waiters.into_iter().flatten() {
                let failure = if may_be_applied {
                    Failure::leader_changed()
                } else {
                    let detail =
                        "the shard's leader changed before the write was committed: try again";
                    Failure::not_applied(FailureReason::NoQuorum, detail)
                };
                turn.answer(waiter.to, Reply::Failed(failure));
            }
        }
    }

    /// A former leader may not hear for long what became of its uncommitted entries. Sessions can
    /// ask the new leader instead.
    pub(super) fn give_up_uncommitted(&mut self, commit: LogIndex, turn: &mut Turn) {
        let uncommitted = self.proposed.iter_mut().filter(|proposed| proposed.index > commit);
        for waiter in uncommitted.flat_map(|proposed| &mut proposed.waiters) {
            if let Some(session) = waiter.take_if(|waiter| waiter.ticket.is_some()) {
                turn.answer(session.to, Reply::Failed(Failure::leader_changed()));
            }
        }
    }

    pub(crate) fn add_read(&mut self, read: Waiting) {
        self.reads.push(read);
    }

    pub(crate) fn take_reads(&mut self) -> Vec<Waiting> {
        std::mem::take(&mut self.reads)
    }

    /// Puts reads back whose leadership check failed. They come before later ones.
    pub(crate) fn return_reads(&mut self, reads: Vec<Waiting>) {
        self.reads.splice(..0, reads);
    }

    /// The last entry up to `commit` that may affect gets of the keys. Only the writes that clients
    /// have proposed in the current term are known not to.
    pub(crate) fn index_needed_by(&self, keys: &[Key], commit: LogIndex, term: Term) -> LogIndex {
        let read = TouchedKeys::of(keys);
        let end =
            self.proposed.partition_point(|entry| (entry.term, entry.index) <= (term, commit));
        let mut needed = commit;
        for entry in self.proposed.range(..end).rev() {
            if entry.term != term || entry.index != needed || entry.keys.may_overlap(&read) {
                break;
            }
            needed.0 -= 1;
        }
        needed
    }

    /// The latest time in the committed entries that gets of the keys pass. Another replica may
    /// have applied them, and shown that a key has expired.
    pub(crate) fn time_passed_by(
        &self,
        keys: &[Key],
        applied: LogIndex,
        raft: &Group,
    ) -> Timestamp {
        let read = TouchedKeys::of(keys);
        let is_in_log = |entry: &&Proposed| raft.term_at(entry.index) == Some(entry.term);
        let mut time = Timestamp(0);
        let unapplied = applied.0 + 1..=raft.commit().0;
        for (index, entry) in unapplied.zip(self.proposed.iter().filter(is_in_log)) {
            if entry.index.0 != index || entry.keys.may_overlap(&read) {
                break;
            }
            time = time.max(entry.time);
        }
        time
    }

    /// The read can run once `index` is applied.
    pub(crate) fn add_confirmed_read(&mut self, index: LogIndex, read: Waiting) {
        let place = self.confirmed_reads.partition_point(|(at, _)| *at <= index);
        self.confirmed_reads.insert(place, (index, read));
    }

    /// The next read that can run, now that `applied` is applied.
    pub(crate) fn next_confirmed_read(&mut self, applied: LogIndex) -> Option<Waiting> {
        self.confirmed_reads.pop_front_if(|(index, _)| *index <= applied).map(|(_, read)| read)
    }

    /// Refuses the reads whose time ran out.
    pub(super) fn expire_reads(&mut self, now: Instant, delay: Delay, turn: &mut Turn) {
        self.reads.retain(|read| {
            let is_over = read.expires() <= now;
            if is_over && let Waiting::Request(waiter, _) = read {
                turn.answer(waiter.to, Reply::Failed(delay.of_new_leader()));
            }
            !is_over
        });
        let behind = delay.detail_or("the store is behind with applying writes");
        self.confirmed_reads
            .retain(|(_, read)| !read.expire(now, FailureReason::Overloaded, behind, turn));
    }

    /// Answers the writes whose time ran out.
    pub(super) fn expire_writes(&mut self, now: Instant, delay: Delay, turn: &mut Turn) {
        let is_over = |waiter: &Waiter| waiter.expires <= now;
        self.expire_pending(now, delay, turn);
        for waiter in self.proposed.iter_mut().flat_map(|proposed| &mut proposed.waiters) {
            if let Some(late) = waiter.take_if(|waiter| is_over(waiter)) {
                turn.answer(late.to, Reply::Failed(delay.of_proposed_write()));
            }
        }
    }

    /// Refuses writes before their deadline, so that their clients learn that they had no effect.
    fn expire_pending(&mut self, now: Instant, delay: Delay, turn: &mut Turn) {
        let is_late = |write: &mut Pending| {
            let since = *write.since.get_or_insert(now);
            let patience = write.waiter.expires.saturating_since(since) * 3 / 4;
            write.is_refusable && now >= since + patience
        };
        for write in self.pending.extract_if(.., is_late) {
            self.in_flight.exclude(write.cost);
            turn.stats.refused += 1;
            let detail = "the shard's replicas are behind with earlier writes: try again shortly";
            turn.refuse(write.waiter.to, FailureReason::Overloaded, delay.detail_or(detail));
        }
        if self.pending.is_empty() {
            self.pending.shrink_to(IDLE_CAPACITY);
        }
    }

    /// The replica leaves this node. Its leader, if there is one, gets the reads.
    pub(super) fn dismiss(self, group: GroupId, turn: &mut Turn) {
        assert!(self.pending.is_empty(), "the pending writes of {group} were routed");
        for (_, read) in self.confirmed_reads {
            read.route(group, turn);
        }
        for waiter in self.proposed.into_iter().flat_map(|proposed| proposed.waiters).flatten() {
            let detail = "the shard's replica left this node while the write was in progress";
            turn.answer(waiter.to, Reply::Failed(Failure::unknown(FailureReason::Timeout, detail)));
        }
    }
}
