//! Every write and confirmed read passes the lock table here. If a transaction has locked one of
//! its keys, it waits in the leader's memory.
//!
//! Only prepares and reservations block keys. They never overtake an earlier request for the same
//! key, so nothing starves. The commit of a reservation takes over its place.

use super::locks::Holder;
use crate::protocol::call::ReservationId;
use crate::protocol::request::{Failure, FailureReason, Reply, Request};
use crate::protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use crate::protocol::watch::{ListRequest, Spaces};
use crate::shards::replica::Replica;
use crate::shards::replica::clients::{NOT_CONFIRMED, Waiting};
use crate::shards::requests::scan::ScanParts;
use crate::state_machine::PageJob;
use crate::turn::effect::{ReplyTo, StoreJob, Waiter};
use crate::turn::{Context, Turn};
use flotilla_types::{Instant, Key, KeyRange, planted_bug};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const WAITING_MAX: usize = 10_000;
/// The longest wait of a transaction with locks in lower shards. Their leaders abort it after 5 s,
/// and with it all older attempts of its node that wait here.
const WAIT_WITH_LOCKS_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct LockQueue {
    /// In the order of their numbers.
    entries: Vec<Entry>,
    keys: BTreeSet<(Key, u64)>,
    ranges: BTreeMap<u64, Span>,
    next_number: u64,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    waiting: Waiting,
    until: Instant,
    /// The key that last blocked the request. Its other keys are checked only when this one is
    /// free, because a transaction can have thousands.
    blocker: Option<Key>,
}

impl LockQueue {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn take(&mut self) -> impl Iterator<Item = Waiting> + use<> {
        std::mem::take(self).entries.into_iter().map(|entry| entry.waiting)
    }

    pub(crate) fn requests(&self) -> impl Iterator<Item = (&Waiter, &Request)> {
        self.entries.iter().filter_map(|entry| match &entry.waiting {
            Waiting::Request(waiter, request) => Some((waiter, request)),
            Waiting::Scan { .. } => None,
        })
    }

    pub(crate) fn remove_requests(&mut self, mut refuse: impl FnMut(&Waiter) -> bool) {
        for entry in std::mem::take(&mut self.entries) {
            match &entry.waiting {
                Waiting::Request(waiter, _) if refuse(waiter) => self.forget(&entry),
                _ => self.entries.push(entry),
            }
        }
    }

    fn push(&mut self, entry: Entry) {
        if let Some(range) = range_of(&entry.waiting) {
            self.ranges.insert(entry.number, range);
        }
        if let Waiting::Request(_, request) = &entry.waiting {
            self.keys.extend(request.keys().map(|key| (key.clone(), entry.number)));
        }
        self.next_number += 1;
        self.entries.push(entry);
    }

    fn forget(&mut self, entry: &Entry) {
        self.ranges.remove(&entry.number);
        if let Waiting::Request(_, request) = &entry.waiting {
            for key in request.keys() {
                self.keys.remove(&(key.clone(), entry.number));
            }
        }
    }

    /// Whether an entry before `number` waits for the key.
    fn has(&self, key: &Key, number: u64) -> bool {
        self.keys.range((key.clone(), 0)..(key.clone(), number)).next().is_some()
            || self.ranges.range(..number).any(|(_, range)| range.has_key(key))
    }
}

/// The keys within the same bounds in one or more spaces.
#[derive(Debug)]
struct Span {
    spaces: Spaces,
    bounds: KeyRange,
}

impl Span {
    fn has_key(&self, key: &Key) -> bool {
        self.spaces.contains(key.space()) && self.bounds.contains(key.as_bytes())
    }

    fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.spaces.iter().map(|space| self.bounds.clone().in_space(space))
    }
}

fn range_of(waiting: &Waiting) -> Option<Span> {
    match waiting {
        Waiting::Scan { range, .. } => {
            Some(Span { spaces: range.space.into(), bounds: range.clone() })
        }
        Waiting::Request(_, request) => match request.shard_read()? {
            ShardRead::Count(_) | ShardRead::Counts(_) => {
                Some(Span { spaces: Spaces::Databases, bounds: KeyRange::default() })
            }
            ShardRead::List(ListRequest { filter, after: None, .. }) => {
                Some(Span { spaces: filter.spaces, bounds: filter.range() })
            }
            _ => None,
        },
    }
}

/// The state machine itself refuses writes during a restore.
fn is_read_of_client(waiting: &Waiting) -> bool {
    let Waiting::Request(_, request) = waiting else { return true };
    match request.shard_read() {
        Some(ShardRead::State(_)) => false,
        Some(ShardRead::List(list)) => !list.is_for_restore,
        _ => !request.is_write(),
    }
}

/// The first attempt of a transaction prepares in all shards at once, so it must not wait.
fn is_first_attempt(waiting: &Waiting) -> bool {
    let Waiting::Request(_, request) = waiting else { return false };
    request.prepare().is_some_and(|prepare| !prepare.may_wait)
}

/// Why a request cannot run now.
enum Obstacle<'a> {
    /// A new leader has not applied the entries of earlier terms, which may lock keys.
    UnknownLocks,
    Holder(&'a Holder),
    Queue,
    /// A slot is about to change its owner.
    Hold,
    /// A new replica cannot catch up with the writes.
    CatchUp,
}

/// What blocks one key. The strongest reason not to wait comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    StuckHolder,
    UndecidedHolder,
    /// It waits for the key, or has reserved it.
    EarlierRequest,
    DecidedHolder,
}

enum Verdict {
    Run,
    Wait,
    Route,
    Refuse(Failure),
}

impl Obstacle<'_> {
    fn failure(&self) -> Failure {
        let detail = match self {
            Obstacle::UnknownLocks => {
                return Failure::not_applied(FailureReason::NoQuorum, NOT_CONFIRMED);
            }
            Obstacle::Holder(Holder { stuck_on: Some(group), .. }) => {
                format!(
                    "a key is locked by a transaction that waits for {group}, which has no \
                     leader: see `flotilla cluster status`"
                )
            }
            Obstacle::Holder(Holder { participants, .. }) => {
                format!(
                    "a key is locked by a transaction on the shards {participants:?}: try again"
                )
            }
            Obstacle::CatchUp => {
                let detail = "writes are slowed until a new replica has caught up: try again";
                return Failure::not_applied(FailureReason::Overloaded, detail);
            }
            Obstacle::Hold => return Failure::migrating(),
            Obstacle::Queue => "other requests wait for the same keys: try again".to_owned(),
        };
        Failure::not_applied(FailureReason::Locked, detail)
    }
}

impl Replica {
    /// Runs a request now, or when its keys are free.
    pub(crate) fn admit(
        &mut self,
        waiting: Waiting,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let number = self.lock_queue.next_number;
        let now = cx.now.instant;
        if self.find_obstacle(&waiting, number, &mut None, cx).is_none() {
            return self.run(waiting, scans, cx, turn);
        }
        let until = now + self.begin_wait(&waiting, cx);
        let mut entry = Entry { number, waiting, until, blocker: None };
        match self.judge(&mut entry, cx, turn) {
            Verdict::Wait if self.has_space_for(&entry.waiting) => self.lock_queue.push(entry),
            verdict => self.end_wait(entry.waiting, verdict, scans, cx, turn),
        }
    }

    /// A full queue must not keep a migration from ending.
    fn has_space_for(&self, waiting: &Waiting) -> bool {
        let is_full = self.lock_queue.len() >= WAITING_MAX;
        match waiting {
            Waiting::Request(_, request) if self.released_by(request).is_some() => true,
            _ => !is_full,
        }
    }

    /// Returns how long the request may wait.
    fn begin_wait(&mut self, waiting: &Waiting, cx: &Context) -> Duration {
        let now = cx.now.instant;
        // A refusal must reach the client's node before that reports an unknown outcome.
        let time = (waiting.expires() - now) * 9 / 10;
        let Waiting::Request(_, request) = waiting else { return time };
        if self.released_by(request).is_some() {
            return self.hold.begin_release(now);
        }
        planted_bug!(cx, UnorderedWaits, return time);
        let lowest = request.prepare().and_then(|prepare| prepare.participants.first());
        let has_locks = lowest.is_some_and(|group| *group != self.key.group);
        if has_locks { time.min(WAIT_WITH_LOCKS_MAX) } else { time }
    }

    /// Call this when locks were released, the leader changed, or time has passed.
    pub(crate) fn admit_waiting(&mut self, scans: &mut ScanParts, cx: &Context, turn: &mut Turn) {
        loop {
            let ended = self.reservations.ended();
            self.judge_all(scans, cx, turn);
            // A commit ends its reservation, for which earlier entries may wait.
            if self.reservations.ended() == ended {
                return;
            }
        }
    }

    fn judge_all(&mut self, scans: &mut ScanParts, cx: &Context, turn: &mut Turn) {
        for mut entry in std::mem::take(&mut self.lock_queue.entries) {
            match self.judge(&mut entry, cx, turn) {
                Verdict::Wait => self.lock_queue.entries.push(entry),
                verdict => {
                    self.lock_queue.forget(&entry);
                    self.end_wait(entry.waiting, verdict, scans, cx, turn);
                }
            }
        }
    }

    /// A commit keeps its reservation only while it waits for decided transactions. Any other
    /// obstacle could in turn wait for the reserved keys.
    fn yield_reservation(&mut self, entry: &Entry, cx: &Context, turn: &mut Turn) {
        let Waiting::Request(waiter, request) = &entry.waiting else { return };
        let Some(id) = self.reservations.of_commit(waiter.to, request) else { return };
        let obstacle = self.find_obstacle(&entry.waiting, entry.number, &mut None, cx);
        if !matches!(obstacle, None | Some(Obstacle::Holder(Holder { is_decided: true, .. }))) {
            self.reservations.end(id, turn);
        }
    }

    fn judge(&mut self, entry: &mut Entry, cx: &Context, turn: &mut Turn) -> Verdict {
        self.yield_reservation(entry, cx, turn);
        let Entry { number, waiting, until, blocker } = entry;
        let Some(obstacle) = self.find_obstacle(waiting, *number, blocker, cx) else {
            return Verdict::Run;
        };
        if !self.is_leader() {
            return Verdict::Route;
        }
        let is_first_attempt = is_first_attempt(waiting);
        let may_wait = match obstacle {
            // Its locks in higher shards could block the transactions that a release waits for.
            Obstacle::Hold if is_first_attempt => {
                return Verdict::Refuse(Obstacle::Queue.failure());
            }
            Obstacle::UnknownLocks | Obstacle::Hold | Obstacle::CatchUp => true,
            Obstacle::Holder(holder) => {
                holder.stuck_on.is_none() && (holder.is_decided || !is_first_attempt)
            }
            Obstacle::Queue => !is_first_attempt,
        };
        if may_wait && cx.now.instant < *until {
            Verdict::Wait
        } else {
            Verdict::Refuse(obstacle.failure())
        }
    }

    fn end_wait(
        &mut self,
        waiting: Waiting,
        verdict: Verdict,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let failure = match verdict {
            Verdict::Run => return self.run(waiting, scans, cx, turn),
            Verdict::Route => {
                scans.refuse(self.key.group);
                return waiting.route(self.key.group, turn);
            }
            Verdict::Wait => Failure::not_applied(
                FailureReason::Overloaded,
                "too many requests wait for locks of this shard: try again shortly",
            ),
            Verdict::Refuse(failure) => failure,
        };
        match waiting {
            Waiting::Request(waiter, request) => {
                if self.released_by(&request).is_some() {
                    self.hold.fail_release();
                }
                turn.answer(waiter.to, Reply::Failed(failure));
            }
            Waiting::Scan { part, .. } => scans.finish(part, Err((failure, None)), turn),
        }
    }

    fn find_obstacle(
        &self,
        waiting: &Waiting,
        number: u64,
        blocker: &mut Option<Key>,
        cx: &Context,
    ) -> Option<Obstacle<'_>> {
        if self.is_held(waiting, cx) {
            return Some(Obstacle::Hold);
        }
        if let Waiting::Request(_, request) = waiting {
            if self.catch_up.as_ref().is_some_and(|catch_up| catch_up.delays(request, cx)) {
                return Some(Obstacle::CatchUp);
            }
            if let Some(slots) = self.released_by(request) {
                planted_bug!(cx, ReleaseIgnoresLocks, return None);
                return self.locks.holder_in_slots(slots).map(Obstacle::Holder);
            }
            match request {
                // A get is confirmed and up to date, so it can go before any transaction that is
                // not prepared here.
                Request::Get { key } => {
                    planted_bug!(cx, ReadIgnoresLock, return None);
                    let holder = self.locks.holder(key)?;
                    return holder.is_prepared.then_some(Obstacle::Holder(holder));
                }
                // Such a step may release locks.
                Request::WriteShard(_, step) if step.transaction().is_none() => return None,
                _ => {}
            }
        }
        if !self.is_leader() || self.applied().term() != self.group.term() {
            return Some(Obstacle::UnknownLocks);
        }
        if self.locks.holder_count() == 0 && self.reservations.is_empty() {
            return None;
        }
        if let Some(range) = range_of(waiting) {
            planted_bug!(cx, ScanIgnoresLock, return None);
            let holder = range.ranges().find_map(|range| self.locks.holder_in(&range));
            return holder.map(Obstacle::Holder);
        }
        let Waiting::Request(waiter, request) = waiting else { return None };
        let holds = self.reservations.of_commit(waiter.to, request);
        let conflict_of = |key: &Key| self.conflict_of(key, request, number, holds);
        let conflict = match blocker.as_ref().and_then(conflict_of) {
            Some(conflict) => conflict,
            None => {
                let conflicts = request.keys().filter_map(|key| Some((conflict_of(key)?, key)));
                let (conflict, key) = conflicts.min_by_key(|(conflict, _)| *conflict)?;
                *blocker = Some(key.clone());
                conflict
            }
        };
        match conflict {
            Conflict::EarlierRequest => Some(Obstacle::Queue),
            _ => self.locks.holder(blocker.as_ref()?).map(Obstacle::Holder),
        }
    }

    /// `number` is the place of the request in the queue.
    fn conflict_of(
        &self,
        key: &Key,
        request: &Request,
        number: u64,
        holds: Option<ReservationId>,
    ) -> Option<Conflict> {
        let blocks_keys = request.prepare().is_some() || request.is_reservation();
        let must_queue = || match self.reservations.holder(key) {
            Some(id) => holds != Some(id) && (blocks_keys || request.is_write()),
            None => blocks_keys && holds.is_none() && self.lock_queue.has(key, number),
        };
        match self.locks.holder(key) {
            Some(Holder { is_decided: false, stuck_on: Some(_), .. }) => {
                Some(Conflict::StuckHolder)
            }
            Some(Holder { is_decided: false, .. }) => Some(Conflict::UndecidedHolder),
            _ if must_queue() => Some(Conflict::EarlierRequest),
            Some(_) => Some(Conflict::DecidedHolder),
            None => None,
        }
    }

    fn run(&mut self, waiting: Waiting, scans: &mut ScanParts, cx: &Context, turn: &mut Turn) {
        if self.is_restoring() && is_read_of_client(&waiting) {
            return self.end_wait(waiting, Verdict::Refuse(Failure::restoring()), scans, cx, turn);
        }
        let released = self.ownership.released;
        let (waiter, mut request) = match waiting {
            Waiting::Scan { part, slots, .. } if !self.slots(cx).covers(slots) => {
                return scans.finish(part, Err((Failure::moved(released), None)), turn);
            }
            Waiting::Request(waiter, request) if !self.has_slots_of(&request, cx) => {
                return turn.moved(waiter, request, released);
            }
            Waiting::Scan { part, .. } => return scans.note_ready(part, self),
            Waiting::Request(waiter, request) => (waiter, request),
        };
        self.adapt_deadlines(&mut request, cx);
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.charge(&request);
        }
        turn.stats.reads += u64::from(!request.is_write());
        match request {
            Request::Get { key } => {
                let mut job = self.read_job(waiter, key);
                if self.applied().index() < self.group.commit() {
                    let passed =
                        self.clients.time_passed_by(&job.key, self.applied().index(), &self.group);
                    job.clock = job.clock.max(passed);
                }
                turn.effects.reads.push(job);
            }
            Request::ReadShard(_, read) => self.run_shard_read(waiter.to, read, cx, turn),
            request => self.run_write(waiter, request, cx, turn),
        }
    }

    fn run_shard_read(&mut self, to: ReplyTo, read: Arc<ShardRead>, cx: &Context, turn: &mut Turn) {
        let replica = self.key;
        let page = |job| StoreJob::ReadPage { to, replica, job: Box::new(job) };
        let jobs = &mut turn.effects.store;
        match &*read {
            ShardRead::Part { .. } => {
                jobs.push(StoreJob::ReadPart { to, replica, read, now: self.time(cx) })
            }
            ShardRead::Reserve(id, part) => self.grant_reservation(to, *id, part, cx, turn),
            ShardRead::List(request) => jobs.push(page(PageJob::List(request.clone()))),
            ShardRead::Deadlines(request) => jobs.push(page(PageJob::Deadlines(request.clone()))),
            ShardRead::Sizes(after) => jobs.push(page(PageJob::Sizes(after.clone()))),
            ShardRead::Page(request) => self.read_page(to, request, cx, turn),
            ShardRead::State(_) => turn.answer(to, Reply::Shard(ShardReply::State(self.state()))),
            _ if self.ownership.is_recovered => {
                turn.answer(to, Reply::Shard(ShardReply::Uncounted))
            }
            ShardRead::Counts(_) => {
                let counts = Box::new(self.own_size().by_database());
                turn.answer(to, Reply::Shard(ShardReply::Counts(counts)))
            }
            _ => turn.answer(to, Reply::Shard(ShardReply::Count(self.own_size().by_database()[0]))),
        }
    }

    fn run_write(&mut self, waiter: Waiter, request: Request, cx: &Context, turn: &mut Turn) {
        if let Request::WriteShard(_, step) = &request {
            if let Some(id) = self.reservations.of_commit(waiter.to, &request) {
                self.reservations.end(id, turn);
            }
            match &**step {
                ShardWrite::Prepare(_) if self.locks.is_full(cx) => {
                    let detail = "the shard has too many open transactions: try again shortly";
                    return turn.refuse(waiter.to, FailureReason::Overloaded, detail);
                }
                ShardWrite::Prepare(prepare) => {
                    self.locks.lock(prepare, cx.now.instant);
                }
                ShardWrite::Migrate(_) if self.released_by(&request).is_some() => {
                    self.hold.begin_switch(cx.now.instant)
                }
                ShardWrite::Resolve(id, Some(_)) => self.locks.note_decided(*id),
                _ => {}
            }
        }
        self.clients.add_write(waiter, request);
    }
}
