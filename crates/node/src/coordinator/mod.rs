//! Runs the transactions of this node's clients, and finishes those that other nodes have left
//! (decision 25).
//!
//! A transaction in one shard is one log entry. One without writes is a `read`. All others need an
//! `attempt`: a two-phase commit whose outcome is final as soon as all participants are prepared.
//! The coordinator stores nothing, so it may stop at any time.

mod attempt;
mod client;
mod decision;
mod key_queue;
#[cfg(test)]
mod model;
mod read;
mod reserving;
mod shared_part;
mod space;
#[cfg(test)]
mod tests;

use crate::memory::MemoryBudget;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use attempt::{Attempt, RESOLVE_TIMEOUT};
use client::Client;
use flotilla_protocol::age::AgeClock;
use flotilla_protocol::request::{Cause, Failure, FailureReason, Reply, Request};
use flotilla_protocol::transaction::{Part, ShardRead, ShardReply, ShardWrite, TransactionId};
use flotilla_types::{GroupId, IdMap, Instant, Transaction, planted_bug};
use key_queue::{KeyQueue, QueuePosition};
use read::{Progress, Read};
use reserving::Reserving;
use space::Space;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the rows of committed transactions are deleted, with one entry per shard.
const FORGET_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two attempts if a shard had no leader. It doubles up to three times.
const RETRY_PAUSE: Duration = Duration::from_millis(30);

/// Whether a request would reach the leader of a group.
type HasRoute<'a> = &'a dyn Fn(GroupId) -> bool;

/// Each client is in one place: parked, waiting for space or for its keys, reserving, or in a run,
/// a read or an attempt.
#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    run: u64,
    /// The number of the last attempt, or a higher floor of a shard.
    last_number: u64,
    parked: Vec<Parked>,
    space: Space,
    key_queue: KeyQueue<Queued>,
    /// Transactions in one shard that may need more space.
    runs: BTreeMap<u64, Client>,
    reads: BTreeMap<u64, Box<Read>>,
    ages: AgeClock,
    reserving: BTreeMap<u64, Reserving>,
    /// Those of `reserving` that have all their keys, and those that a shard has refused.
    granted: Vec<u64>,
    refused: Vec<(u64, Failure)>,
    attempts: BTreeMap<u64, Box<Attempt>>,
    /// The ids of `attempts`.
    ids: BTreeSet<TransactionId>,
    to_forget: IdMap<GroupId, Vec<TransactionId>>,
    /// The same for transactions of removed nodes.
    to_fence: IdMap<GroupId, Vec<TransactionId>>,
    next_forget: Instant,
}

/// A client that waits until all its shards have a leader, so that it takes no locks in vain.
#[derive(Debug)]
struct Parked {
    client: Client,
    not_before: Instant,
    /// Its answer if the time runs out.
    failure: Failure,
}

/// A client that waits for earlier transactions of this node on the same keys.
#[derive(Debug)]
struct Queued {
    client: Client,
    until: Instant,
}

/// A transaction that writes in one shard and returns no values needs no coordination.
fn only_shard_of_write(transaction: &Transaction, cx: &Context) -> Option<GroupId> {
    if transaction.is_read_only() || transaction.has_gets() {
        return None;
    }
    let mut groups = transaction.keys().map(|key| cx.group_of(key));
    let first = groups.next()?;
    groups.all(|group| group == first).then_some(first)
}

fn needs_space(client: &Client) -> bool {
    client.space > 0 && client.permit.is_none()
}

fn send(task: u64, participant: usize, request: Request, expires: Instant, turn: &mut Turn) {
    turn.follow_ups.push(FollowUp::Send {
        waiter: Waiter::new(ReplyTo::Task { task, participant }, expires),
        request,
    });
}

impl Coordinator {
    /// `run` is random.
    pub(crate) fn new(run: u64, memory: &MemoryBudget) -> Coordinator {
        Coordinator { run, space: Space::new(memory), ..Coordinator::default() }
    }

    pub(crate) fn begin(
        &mut self,
        waiter: Waiter,
        transaction: Transaction,
        has_route: HasRoute,
        cx: &Context,
        turn: &mut Turn,
    ) {
        turn.stats.transactions += 1;
        if let Some(group) = only_shard_of_write(&transaction, cx) {
            let fingerprint = client::fingerprint_of(&transaction);
            let step = ShardWrite::Run(Part { transaction, fingerprint, value_bytes_max: 0 });
            let request = Request::WriteShard(group, Arc::new(step));
            return turn.follow_ups.push(FollowUp::Send { waiter, request });
        }
        let client = Client::new(waiter, transaction, cx);
        if client.groups.is_empty() {
            client.succeed(true, std::iter::empty(), turn);
        } else {
            self.start_or_park(client, has_route, cx, turn);
        }
    }

    fn start_or_park(
        &mut self,
        mut client: Client,
        has_route: HasRoute,
        cx: &Context,
        turn: &mut Turn,
    ) {
        match client.groups.iter().find(|group| !has_route(**group)) {
            Some(&group) => {
                client.tell_shards(ShardRead::Release, cx.now.instant, turn);
                client.set_reservation(None);
                let failure = Failure::no_leader(group);
                self.parked.push(Parked { failure, client, not_before: cx.now.instant });
            }
            None => self.start(client, cx, turn),
        }
    }

    fn start(&mut self, mut client: Client, cx: &Context, turn: &mut Turn) {
        if needs_space(&client) {
            self.space.push(client);
            self.start_waiting(cx, turn);
        } else if let [group] = client.groups[..]
            && !client.is_read_only
        {
            let task = turn.next_number();
            let request = Request::WriteShard(group, client.parts[0].share(ShardWrite::Run));
            client.send(task, 0, request, client.waiter.expires, turn);
            self.runs.insert(task, client);
        } else if client.is_read_only && !client.is_contended {
            let task = turn.next_number();
            self.reads.insert(task, Box::new(Read::begin(task, client, turn)));
        } else if client.has_grown
            || client.terms().is_try
            || client.terms().reservation.is_some()
            || client.has_many_keys()
        {
            // A try does not wait. The transactions in the queues may wait for its space, or for
            // its reserved keys. Queues for very many keys would stall the loop.
            let place = self.key_queue.join(std::iter::empty());
            self.try_or_reserve(client, place, cx, turn);
        } else {
            let keys = client.parts.iter().flat_map(|part| part.transaction.keys());
            let place = self.key_queue.join(keys);
            if self.key_queue.may_run(&place) {
                return self.try_or_reserve(client, place, cx, turn);
            }
            // The other half of its time is for the attempt.
            let until = cx.now.instant + (client.waiter.expires - cx.now.instant) / 2;
            self.key_queue.wait(Queued { client, until }, place);
        }
    }

    fn try_or_reserve(
        &mut self,
        mut client: Client,
        place: QueuePosition,
        cx: &Context,
        turn: &mut Turn,
    ) {
        client.attempted_at = cx.now.instant;
        if client.is_contended {
            self.reserve(client, place, cx.now.instant, turn);
        } else {
            self.start_attempt(client, place, cx, turn);
        }
    }

    fn start_attempt(
        &mut self,
        client: Client,
        place: QueuePosition,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.last_number += 1;
        let id = TransactionId { coordinator: cx.me, run: self.run, number: self.last_number };
        let attempt =
            Attempt::new(id, client.groups.clone(), Some((client, place)), cx.now.instant);
        self.add_attempt(attempt, cx, turn);
    }

    /// Starts a client that has a place. It keeps the place, unless it must wait for space.
    fn resume(&mut self, client: Client, place: QueuePosition, cx: &Context, turn: &mut Turn) {
        if needs_space(&client) {
            self.key_queue.leave(place);
            self.space.push(client);
        } else {
            self.try_or_reserve(client, place, cx, turn);
        }
    }

    pub(crate) fn start_waiting(&mut self, cx: &Context, turn: &mut Turn) {
        self.start_granted(cx, turn);
        // A backup pauses writes to find a moment without locks.
        while !cx.is_paused()
            && let Some((Queued { mut client, .. }, place)) = self.key_queue.pop()
        {
            client.is_contended = true;
            self.resume(client.regroup(cx), place, cx, turn);
        }
        while let Some(client) = self.space.pop() {
            self.start(client, cx, turn);
        }
    }

    /// The number of transactions that wait for their keys.
    pub(crate) fn queued(&self) -> usize {
        self.key_queue.len()
    }

    /// Finishes a transaction, unless this node is already doing so.
    pub(crate) fn finish(
        &mut self,
        id: TransactionId,
        participants: Vec<GroupId>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.add_attempt(Attempt::new(id, participants, None, cx.now.instant), cx, turn);
    }

    fn add_attempt(&mut self, attempt: Attempt, cx: &Context, turn: &mut Turn) {
        if self.ids.insert(attempt.id) {
            self.advance(turn.next_number(), Box::new(attempt), cx, turn);
        }
    }

    pub(crate) fn handle_reply(
        &mut self,
        task: u64,
        participant: usize,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Some(mut attempt) = self.attempts.remove(&task) {
            // An earlier run of this node may have used higher numbers.
            if let Reply::Shard(ShardReply::Absent { floor }) = reply {
                self.last_number = self.last_number.max(floor);
            }
            attempt.handle_reply(participant, reply, cx);
            self.advance(task, attempt, cx, turn);
        } else if let Some(client) = self.runs.remove(&task) {
            match reply {
                Reply::Shard(ShardReply::NeedsSpace(_))
                | Reply::Failed(Failure { reason: FailureReason::Moved(_), .. }) => {
                    self.retry_or_fail(client, Some(reply), cx, turn)
                }
                Reply::Failed(failure) if client.may_be_repeated => client.fail(failure, turn),
                reply => client.answer(reply, turn),
            }
        } else if let Some(mut read) = self.reads.remove(&task) {
            let Some(reply) = read.collect_sizes(participant, reply) else {
                self.reads.insert(task, read);
                return;
            };
            let Reply::Shard(ShardReply::Read { stamp, vote }) = reply else {
                return self.retry_or_fail(read.client, Some(reply), cx, turn);
            };
            match read.handle_reply(task, participant, stamp, vote, cx.now.instant, turn) {
                Progress::Reading => {
                    self.reads.insert(task, read);
                }
                Progress::Complete => read.answer(turn),
                Progress::Contended => {
                    let refusal = Reply::Failed(Failure::busy(Cause::KeysInUse));
                    self.retry_or_fail(read.client, Some(refusal), cx, turn);
                }
            }
        } else {
            self.handle_grant(task, reply, cx.now.instant);
        }
        self.start_waiting(cx, turn);
    }

    fn advance(&mut self, task: u64, mut attempt: Box<Attempt>, cx: &Context, turn: &mut Turn) {
        let id = attempt.id;
        let aborted = attempt.advance(task, cx, turn);
        planted_bug!(
            cx,
            DeleteEarly,
            if !attempt.has_ended() {
                self.forget_later(&attempt, cx)
            }
        );
        if attempt.has_ended() {
            self.forget_later(&attempt, cx);
        }
        let place = attempt.take_place();
        if attempt.has_ended() || (!attempt.has_client() && attempt.expires <= cx.now.instant) {
            self.ids.remove(&id);
        } else {
            self.attempts.insert(task, attempt);
        }
        let Some(place) = place else { return };
        match aborted.and_then(|(client, refusal)| self.handle_refusal(client, refusal, cx, turn)) {
            Some(client) => self.resume(client, place, cx, turn),
            None => self.key_queue.leave(place),
        }
    }

    /// A forgotten transaction looks like an aborted one, and only its coordinator knows that no
    /// client waits for it. So its rows stay, unless that node is this one or can be fenced.
    fn forget_later(&mut self, attempt: &Attempt, cx: &Context) {
        let coordinator = attempt.id.coordinator;
        planted_bug!(cx, DeleteBeforeAnswer, return attempt.list_committed(&mut self.to_forget));
        if coordinator == cx.me {
            attempt.list_committed(&mut self.to_forget);
        } else if cx.is_removed(coordinator) {
            attempt.list_committed(&mut self.to_fence);
        }
    }

    fn forget(&mut self, now: Instant, turn: &mut Turn) {
        // No task gets the reply. If the rows stay, their leader asks again.
        let mut send_step = |group, step| {
            let request = Request::WriteShard(group, Arc::new(step));
            send(turn.next_number(), 0, request, now + RESOLVE_TIMEOUT, turn);
        };
        for (group, ids) in std::mem::take(&mut self.to_forget) {
            send_step(group, ShardWrite::Forget(ids));
        }
        for (group, ids) in std::mem::take(&mut self.to_fence) {
            send_step(group, ShardWrite::Fence(ids));
        }
    }

    /// Nothing of the client's last attempt takes effect.
    fn retry_or_fail(
        &mut self,
        client: Client,
        refusal: Option<Reply>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Some(client) = self.handle_refusal(client, refusal, cx, turn) {
            self.start(client, cx, turn);
        }
    }

    /// Answers or parks the client, or returns it if it can try again at once.
    fn handle_refusal(
        &mut self,
        mut client: Client,
        refusal: Option<Reply>,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<Client> {
        let now = cx.now.instant;
        let is_locked =
            matches!(refusal, Some(Reply::Failed(Failure { reason: FailureReason::Locked, .. })));
        if !is_locked && !client.terms().is_try {
            // Some prepares may not have arrived.
            client.tell_shards(ShardRead::Release, now, turn);
        }
        let was_holder = !client.terms().is_try && client.terms().reservation.is_some();
        if was_holder {
            client.set_reservation(None);
        }
        match refusal {
            // Less time would only turn a certain outcome into an unknown one.
            None if client.waiter.expires <= now + RETRY_PAUSE => {
                let detail = "the transaction did not get its locks in time";
                client.fail(Failure::not_applied(FailureReason::Timeout, detail), turn);
                return None;
            }
            None => {}
            Some(Reply::Shard(ShardReply::NeedsSpace(bytes))) => {
                if let Err(failure) = client.grow(bytes as usize, &cx.config.memory) {
                    client.fail(failure, turn);
                    return None;
                }
            }
            Some(Reply::Failed(failure)) if is_locked => {
                client = self.handle_locked(client, failure, was_holder, now, turn)?
            }
            Some(Reply::Failed(failure)) => {
                self.park_or_fail(client, failure, now, turn);
                return None;
            }
            Some(refusal) => {
                client.answer(refusal, turn);
                return None;
            }
        }
        turn.stats.transaction_retries += 1;
        Some(client)
    }

    /// Like [`Coordinator::handle_refusal`], for a client whose keys were in use.
    fn handle_locked(
        &mut self,
        mut client: Client,
        mut failure: Failure,
        was_holder: bool,
        now: Instant,
        turn: &mut Turn,
    ) -> Option<Client> {
        // A run or a read is refused only after its wait, or for a holder that is stuck.
        let has_waited = failure.cause() != Some(Cause::KeysInUse)
            && !client.is_contended
            && (client.is_read_only || client.groups.len() == 1);
        let may_retry =
            !has_waited && (was_holder || !client.is_contended || client.may_wait_again(now));
        if client.terms().is_try && !has_waited {
            failure = Failure::busy(Cause::KeysInUse);
        } else if was_holder && client.age.is_some() && client.attempted_at == now {
            // With local leaders, it could go round without end.
            self.park(client, failure, now, turn);
            return None;
        } else if may_retry && now + RETRY_PAUSE < client.waiter.expires {
            client.is_contended = true;
            return Some(client);
        }
        client.fail(failure, turn);
        None
    }

    fn park_or_fail(
        &mut self,
        mut client: Client,
        failure: Failure,
        now: Instant,
        turn: &mut Turn,
    ) {
        let not_before = match failure.reason {
            FailureReason::Moved(_) => now,
            FailureReason::NoQuorum | FailureReason::NotLeader | FailureReason::Timeout => {
                let pause = RETRY_PAUSE * (1 << client.pauses.min(3));
                client.pauses += 1;
                now + pause
            }
            _ => return client.fail(failure, turn),
        };
        self.park(client, failure, not_before, turn);
    }

    fn park(&mut self, mut client: Client, failure: Failure, not_before: Instant, turn: &mut Turn) {
        client.permit = None;
        self.parked.push(Parked { client, not_before, failure });
        turn.stats.transaction_retries += 1;
    }

    pub(crate) fn tick(&mut self, has_route: HasRoute, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        self.tick_reservations(cx, turn);
        self.retry_parked(has_route, cx, turn);
        self.expire_reads(now, turn);
        for (task, mut attempt) in std::mem::take(&mut self.attempts) {
            attempt.tick(cx, turn);
            self.advance(task, attempt, cx, turn);
        }
        assert_eq!(self.ids.len(), self.attempts.len(), "each attempt has its own id");
        self.expire_runs(cx, turn);
        self.expire_waiting(cx, turn);
        self.start_waiting(cx, turn);
        if now >= self.next_forget {
            self.next_forget = now + FORGET_INTERVAL;
            self.forget(now, turn);
        }
    }

    fn retry_parked(&mut self, has_route: HasRoute, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        for parked in std::mem::take(&mut self.parked) {
            if matches!(
                parked.failure.reason,
                FailureReason::NoQuorum | FailureReason::NotLeader | FailureReason::Timeout
            ) {
                cx.note_held_up();
                parked.client.waiter.note_shard_failed(cx);
            }
            if let Some(failure) = parked.client.waiter.end_if_abandoned(cx) {
                parked.client.fail(failure, turn);
            } else if parked.client.waiter.expires <= now + RETRY_PAUSE {
                parked.client.fail(parked.failure, turn);
            } else if parked.not_before <= now {
                self.start_or_park(parked.client.regroup(cx), has_route, cx, turn);
            } else {
                self.parked.push(parked);
            }
        }
    }

    fn expire_reads(&mut self, now: Instant, turn: &mut Turn) {
        for (_, read) in self.reads.extract_if(.., |_, read| read.client.waiter.expires <= now) {
            let detail = "a shard did not answer in time";
            read.client.fail(Failure::not_applied(FailureReason::Timeout, detail), turn);
        }
    }

    fn expire_runs(&mut self, cx: &Context, turn: &mut Turn) {
        // The router's own answer at the deadline is more exact.
        let is_overdue = |client: &Client| cx.must_give_up(client.waiter.expires + RETRY_PAUSE);
        for (_, client) in self.runs.extract_if(.., |_, client| is_overdue(client)) {
            let detail = "the shard did not answer in time";
            client.fail(Failure::unknown(FailureReason::Timeout, detail), turn);
        }
    }

    /// Refuses the clients that have waited too long for their keys, or for space.
    fn expire_waiting(&mut self, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        let is_late = |queued: &Queued| queued.until <= now || queued.client.must_be_divided(cx);
        for Queued { client, .. } in self.key_queue.take_if(is_late) {
            let detail = "too many transactions wait for the same keys: try again";
            client.fail(Failure::not_applied(FailureReason::Locked, detail), turn);
        }
        for client in self.space.take_late(now) {
            let detail = "too many transactions read large values: try again shortly";
            client.fail(Failure::not_applied(FailureReason::Overloaded, detail), turn);
        }
    }
}
