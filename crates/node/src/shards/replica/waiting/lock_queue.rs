//! Every write and confirmed read passes the lock table here. If a transaction has locked one of
//! its keys, it waits in the leader's memory.
//!
//! The queue is in the order of ages. A reservation brings its own, and other requests get one when
//! they arrive. Only prepares and reservations block keys. They never overtake an older request for
//! the same key, so nothing starves. The commit of a reservation takes over its place.

use super::WaitingRequests;
use super::locks::{Holder, LOCKS_FULL};
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::delay::Delay;
use crate::shards::replica::kinds::{ShardRequest, WriteRequest};
use crate::shards::replica::serving::Serving;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, Turn};
use flotilla_protocol::age::{Age, AgeClock};
use flotilla_protocol::databases::WaitCause;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{
    Reserve, ShardRead, ShardWrite, TransactionId, WAIT_WITH_LOCKS_MAX,
};
use flotilla_protocol::watch::{ListRequest, Spaces};
use flotilla_types::{Instant, Key, KeyRange, Space, planted_bug};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// In one shard, times its limit factor.
const WAITING_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct LockQueue {
    /// In the order of their places.
    entries: Vec<Entry>,
    keys: BTreeSet<(Key, Place)>,
    ranges: BTreeMap<Place, Span>,
    next_number: u64,
    pub(super) clock: AgeClock,
}

/// The number makes it unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place(Age, u64);

impl Place {
    pub(super) const LAST: Place = Place(Age(u64::MAX), u64::MAX);
}

#[derive(Debug)]
struct Entry {
    place: Place,
    waiting: Waiting,
    until: Instant,
    /// The key that last blocked the request. Its other keys are checked only when this one is
    /// free, because a transaction can have thousands.
    blocker: Option<Key>,
    /// The first prepared transaction that a get has met.
    awaited: Option<TransactionId>,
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
            Waiting::Request(waiter, request) => Some((waiter, &**request)),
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

    /// Refuses the request for this reservation, if it still waits.
    pub(super) fn cancel_reservation(&mut self, id: ReservationId, turn: &mut Turn) {
        let is_own = |request: &Request| {
            request.shard_read().and_then(ShardRead::reservation).is_some_and(|(own, _)| own == id)
        };
        let found = self.requests().find(|(_, request)| is_own(request));
        if let Some(to) = found.map(|(waiter, _)| waiter.to) {
            self.remove_requests(|waiter| waiter.to == to);
            turn.refuse(to, FailureReason::Timeout, "the reservation was released");
        }
    }

    fn place_for(&mut self, waiting: &Waiting, cx: &Context) -> Place {
        let on_arrival = Place(self.clock.age_at(cx.now.instant), self.next_number);
        planted_bug!(cx, ReservationsOutOfOrder, return on_arrival);
        let Waiting::Request(_, request) = waiting else { return on_arrival };
        let Some(Reserve { age, .. }) = reservation_of(request) else { return on_arrival };
        self.clock.observe(*age, cx.now.instant);
        Place(*age, self.next_number)
    }

    fn push(&mut self, entry: Entry) {
        if let Some(range) = range_of(&entry.waiting) {
            self.ranges.insert(entry.place, range);
        }
        if let Waiting::Request(_, request) = &entry.waiting {
            self.keys.extend(request.keys().map(|key| (key.clone(), entry.place)));
        }
        self.next_number += 1;
        let at = self.entries.partition_point(|other| other.place < entry.place);
        self.entries.insert(at, entry);
    }

    fn forget(&mut self, entry: &Entry) {
        self.ranges.remove(&entry.place);
        if let Waiting::Request(_, request) = &entry.waiting {
            for key in request.keys() {
                self.keys.remove(&(key.clone(), entry.place));
            }
        }
    }

    /// Whether an entry before `place` waits for the key.
    pub(super) fn has(&self, key: &Key, place: Place) -> bool {
        self.keys.range((key.clone(), Place::default())..(key.clone(), place)).next().is_some()
            || self.ranges.range(..place).any(|(_, range)| range.has_key(key))
    }
}

/// The keys within the same bounds in one or more spaces.
#[derive(Debug)]
struct Span {
    spaces: Spaces,
    bounds: Vec<KeyRange>,
}

impl Span {
    fn has_key(&self, key: &Key) -> bool {
        self.spaces.contains(key.space())
            && self.bounds.iter().any(|bounds| bounds.contains(key.as_bytes()))
    }

    fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        let in_space = |space| self.bounds.iter().map(move |one| one.clone().in_space(space));
        self.spaces.iter().flat_map(in_space)
    }
}

fn range_of(waiting: &Waiting) -> Option<Span> {
    match waiting {
        Waiting::Scan { range, .. } => {
            Some(Span { spaces: range.space.into(), bounds: vec![range.clone()] })
        }
        Waiting::Request(_, request) => match request.shard_read()? {
            ShardRead::Counts(_) => {
                Some(Span { spaces: Spaces::Databases, bounds: vec![KeyRange::default()] })
            }
            ShardRead::Search(read) => {
                let scope = read.scope()?;
                let bounds = scope.prefixes.iter().map(|prefix| KeyRange::of_prefix(prefix));
                Some(Span { spaces: scope.database.into(), bounds: bounds.collect() })
            }
            ShardRead::List(ListRequest { filter, after: None, .. }) => {
                Some(Span { spaces: filter.spaces, bounds: vec![filter.range()] })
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

fn reservation_of(request: &Request) -> Option<&Reserve> {
    if let ShardRead::Reserve(reserve) = request.shard_read()? { Some(reserve) } else { None }
}

/// An attempt prepares in all shards at once, so it must not wait for undecided work.
fn is_prepare(waiting: &Waiting) -> bool {
    matches!(waiting, Waiting::Request(_, request) if request.prepare().is_some())
}

fn is_batch_of_gets(waiting: &Waiting) -> bool {
    matches!(waiting, Waiting::Request(_, request) if matches!(**request, Request::GetBatch(..)))
}

fn is_batch(waiting: &Waiting) -> bool {
    matches!(waiting, Waiting::Request(_, request) if request.is_batch())
}

pub(super) fn decided_by(request: &Request) -> Option<TransactionId> {
    let Request::WriteShard(_, step) = request else { return None };
    if let ShardWrite::Resolve(id, Some(_)) = **step { Some(id) } else { None }
}

/// Why a request cannot run now.
enum Obstacle<'a> {
    /// A new leader has not applied the entries of earlier terms, which may lock keys.
    UnknownLocks,
    /// The leader has yet to learn the time, or to advance the shard's clock to it.
    OldClock,
    Holder(&'a Holder),
    Queue,
    /// A slot is about to change its owner, or a search holds back its writers.
    Hold,
    /// A new replica cannot catch up with the writes.
    CatchUp,
    /// An index cannot keep up with them.
    IndexLag,
    /// The writers of a database with a limit are slowed.
    Limit(Space, Option<WaitCause>),
    FullQuota(Failure),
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
    fn failure(&self, delay: Delay) -> Failure {
        let detail = match self {
            Obstacle::UnknownLocks => return delay.of_new_leader(),
            Obstacle::OldClock if delay == Delay::Merges => return delay.of_new_leader(),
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
            Obstacle::IndexLag => {
                let detail = "writes are slowed until an index has caught up: try again";
                return Failure::not_applied(FailureReason::Overloaded, detail);
            }
            Obstacle::Limit(database, cause) => return Failure::cache_is_slowed(*database, *cause),
            Obstacle::OldClock => {
                let detail = "the shard's leader has not caught up with the time: try again";
                return Failure::not_applied(FailureReason::NoQuorum, detail);
            }
            Obstacle::Hold => return Failure::migrating(),
            Obstacle::FullQuota(failure) => return failure.clone(),
            Obstacle::Queue => "other requests wait for the same keys: try again".to_owned(),
        };
        Failure::not_applied(FailureReason::Locked, detail)
    }
}

impl WaitingRequests {
    /// Runs a request now, or when its keys are free.
    pub(super) fn pass_locks(
        &mut self,
        waiting: Waiting,
        shard: &mut Serving,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let place = self.queue.place_for(&waiting, cx);
        let now = cx.now.instant;
        if self.find_obstacle(&waiting, place, &mut None, shard, cx).is_none() {
            return self.run(waiting, place, shard, cx, turn);
        }
        let until = now + Self::begin_wait(&waiting, shard, cx);
        let mut entry = Entry { place, waiting, until, blocker: None, awaited: None };
        match self.judge(&mut entry, shard, cx, turn) {
            Verdict::Wait if self.has_space_for(&entry.waiting, shard, cx) => {
                self.queue.push(entry)
            }
            verdict => self.end_wait(entry.waiting, entry.place, verdict, shard, cx, turn),
        }
    }

    /// Whether a write would neither wait nor be refused, and no transaction has one of its keys.
    pub(in crate::shards::replica) fn could_run(
        &self,
        write: &Waiting,
        shard: &Serving,
        cx: &Context,
    ) -> bool {
        let Waiting::Request(_, request) = write else { return false };
        self.find_obstacle(write, Place::LAST, &mut None, shard, cx).is_none()
            && request.keys().all(|key| self.locks.holder(key).is_none())
            && shard.has_slots_of(request, cx)
            && !shard.applied.is_restoring()
    }

    /// A full queue must not keep a migration from ending.
    fn has_space_for(&self, waiting: &Waiting, shard: &Serving, cx: &Context) -> bool {
        let is_full = self.queue.len() >= shard.limit_factor(cx).times(WAITING_MAX);
        match waiting {
            Waiting::Request(_, request) if shard.released_by(request).is_some() => true,
            _ => !is_full,
        }
    }

    /// Returns how long the request may wait.
    fn begin_wait(waiting: &Waiting, shard: &mut Serving, cx: &Context) -> Duration {
        let now = cx.now.instant;
        // A refusal must reach the client's node before that reports an unknown outcome.
        let time = (waiting.expires() - now) * 9 / 10;
        let Waiting::Request(_, request) = waiting else { return time };
        if shard.released_by(request).is_some() {
            return shard.hold.begin_release(now);
        }
        // A prepare may have locks in other shards, whose leaders abort it if it takes too long.
        let lowest = request.prepare().and_then(|prepare| prepare.participants.first());
        let has_locks = lowest.is_some_and(|group| *group != shard.key.group);
        if has_locks { time.min(WAIT_WITH_LOCKS_MAX) } else { time }
    }

    /// Runs, routes or refuses the queued requests that cannot wait any longer.
    pub(super) fn wake_queue(&mut self, shard: &mut Serving, cx: &Context, turn: &mut Turn) {
        loop {
            let ended = self.reservations.ended();
            self.judge_all(shard, cx, turn);
            // Earlier entries may wait for a reservation that a later one has ended.
            if self.reservations.ended() == ended {
                return;
            }
        }
    }

    fn judge_all(&mut self, shard: &mut Serving, cx: &Context, turn: &mut Turn) {
        for mut entry in std::mem::take(&mut self.queue.entries) {
            match self.judge(&mut entry, shard, cx, turn) {
                Verdict::Wait => self.queue.entries.push(entry),
                verdict => {
                    self.queue.forget(&entry);
                    self.end_wait(entry.waiting, entry.place, verdict, shard, cx, turn);
                }
            }
        }
    }

    /// A commit keeps its reservation only while it waits for decided transactions. Any other
    /// obstacle could in turn wait for the reserved keys.
    fn yield_reservation(&mut self, entry: &Entry, shard: &Serving, cx: &Context, turn: &mut Turn) {
        let Waiting::Request(waiter, request) = &entry.waiting else { return };
        let Some(id) = self.reservations.of_commit(waiter.to, request) else { return };
        let obstacle = self.find_obstacle(&entry.waiting, entry.place, &mut None, shard, cx);
        if !matches!(obstacle, None | Some(Obstacle::Holder(Holder { is_decided: true, .. }))) {
            self.reservations.end(id, turn);
        }
    }

    fn judge(
        &mut self,
        entry: &mut Entry,
        shard: &Serving,
        cx: &Context,
        turn: &mut Turn,
    ) -> Verdict {
        if let Waiting::Request(waiter, _) = &entry.waiting
            && let Some(failure) = waiter.end_if_abandoned(cx)
        {
            return Verdict::Refuse(failure);
        }
        if let Waiting::Request(waiter, ShardRequest::Reserve(_)) = &entry.waiting
            && let ReplyTo::Peer { node, .. } = &waiter.to
            && !cx.is_reachable(*node)
        {
            let detail = "the shard's leader has lost the node that asked for the keys";
            return Verdict::Refuse(Failure::not_applied(FailureReason::Timeout, detail));
        }
        self.yield_reservation(entry, shard, cx, turn);
        let Entry { place, waiting, until, blocker, awaited } = entry;
        let Some(obstacle) = self.find_obstacle(waiting, *place, blocker, shard, cx) else {
            return Verdict::Run;
        };
        if !shard.is_leader() {
            return Verdict::Route;
        }
        // Its successors were not prepared when the get was confirmed, so the get can go first.
        if let (Obstacle::Holder(holder), Waiting::Request(_, request)) = (&obstacle, &*waiting)
            && let Request::Get { .. } = **request
            && *awaited.get_or_insert(holder.id) != holder.id
        {
            return Verdict::Run;
        }
        let is_prepare = is_prepare(waiting);
        let may_wait = match obstacle {
            // This delays all gets alike, so their own requests would wait too.
            Obstacle::OldClock if is_batch_of_gets(waiting) => true,
            // Its clients then send their own requests, so that none waits for the keys of another.
            _ if is_batch(waiting) => false,
            // Its locks in higher shards could block the transactions that a release waits for.
            Obstacle::Hold if is_prepare => {
                return Verdict::Refuse(Obstacle::Queue.failure(shard.delay(cx)));
            }
            Obstacle::UnknownLocks | Obstacle::Hold | Obstacle::CatchUp => true,
            Obstacle::OldClock | Obstacle::Limit(..) | Obstacle::IndexLag => true,
            Obstacle::Holder(holder) => {
                holder.stuck_on.is_none() && (holder.is_decided || !is_prepare)
            }
            Obstacle::Queue => !is_prepare,
            Obstacle::FullQuota(_) => false,
        };
        if may_wait && cx.now.instant < *until {
            Verdict::Wait
        } else {
            Verdict::Refuse(obstacle.failure(shard.delay(cx)))
        }
    }

    fn end_wait(
        &mut self,
        waiting: Waiting,
        place: Place,
        verdict: Verdict,
        shard: &mut Serving,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let failure = match verdict {
            Verdict::Run => return self.run(waiting, place, shard, cx, turn),
            Verdict::Route => {
                shard.scans.refuse(shard.key.group);
                return waiting.route(shard.key.group, turn);
            }
            Verdict::Wait => Failure::not_applied(
                FailureReason::Overloaded,
                "too many requests wait for locks of this shard: try again shortly",
            ),
            Verdict::Refuse(failure) => failure,
        };
        match waiting {
            Waiting::Request(waiter, request) => {
                if shard.released_by(&request).is_some() {
                    shard.hold.fail_release();
                }
                turn.answer(waiter.to, Reply::Failed(failure));
            }
            Waiting::Scan { part, .. } => shard.scans.finish(part, Err((failure, None)), turn),
        }
    }

    fn find_obstacle(
        &self,
        waiting: &Waiting,
        place: Place,
        blocker: &mut Option<Key>,
        shard: &Serving,
        cx: &Context,
    ) -> Option<Obstacle<'_>> {
        if shard.is_held(waiting, cx) {
            return Some(Obstacle::Hold);
        }
        if shard.waits_for_clock(waiting, cx) {
            return Some(Obstacle::OldClock);
        }
        if let Waiting::Request(waiter, request) = waiting {
            if shard.catch_up.as_ref().is_some_and(|catch_up| catch_up.delays(request, cx)) {
                return Some(Obstacle::CatchUp);
            }
            if shard
                .indexer
                .as_ref()
                .is_some_and(|own| own.delays(request, shard.indexes, cx.now.instant))
            {
                return Some(Obstacle::IndexLag);
            }
            for limiter in &*shard.limiters {
                if limiter.delays(request, &|key| self.rewrites.length_of(key), cx) {
                    return Some(Obstacle::Limit(limiter.database, limiter.last_wait()));
                }
                if let Some(failure) = limiter.refusal(request, waiter.terms.relief) {
                    return Some(Obstacle::FullQuota(failure));
                }
            }
            if let Some(slots) = shard.released_by(request) {
                planted_bug!(cx, ReleaseIgnoresLocks, return None);
                return self.locks.holder_in_slots(slots).map(Obstacle::Holder);
            }
            match &**request {
                // A get is confirmed and up to date, so it can go before any transaction that is
                // not prepared here.
                Request::Get { .. } | Request::GetBatch(..) => {
                    planted_bug!(cx, ReadIgnoresLock, return None);
                    let mut holders =
                        request.get_keys().iter().filter_map(|key| self.locks.holder(key));
                    planted_bug!(cx, ReadPassesDecidedHolder, {
                        return holders
                            .find(|one| one.is_prepared && !one.is_ending)
                            .map(Obstacle::Holder);
                    });
                    return holders.find(|holder| holder.is_prepared).map(Obstacle::Holder);
                }
                // Such a step may release locks.
                Request::WriteShard(_, step) if step.transaction().is_none() => return None,
                _ => {}
            }
        }
        if !shard.is_leader() || shard.applied.term() != shard.group.term() {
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
        let conflict_of = |key: &Key| self.conflict_of(key, request, place, holds);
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
            _ => self.holder_for(request, blocker.as_ref()?).map(Obstacle::Holder),
        }
    }

    fn holder_for(&self, request: &Request, key: &Key) -> Option<&Holder> {
        let goes_to_log =
            request.is_write() || reservation_of(request).is_some_and(|one| !one.needs_rows);
        if goes_to_log { self.locks.holder_for_write(key) } else { self.locks.holder(key) }
    }

    fn conflict_of(
        &self,
        key: &Key,
        request: &Request,
        place: Place,
        holds: Option<ReservationId>,
    ) -> Option<Conflict> {
        let blocks_keys = request.prepare().is_some() || request.is_reservation();
        let displaces =
            |id| reservation_of(request).is_some() && place.0 <= self.reservations.age_of(id);
        let must_queue = || match self.reservations.holder(key) {
            Some(id) if !displaces(id) => holds != Some(id) && (blocks_keys || request.is_write()),
            _ => blocks_keys && holds.is_none() && self.queue.has(key, place),
        };
        match self.holder_for(request, key) {
            Some(Holder { is_decided: false, stuck_on: Some(_), .. }) => {
                Some(Conflict::StuckHolder)
            }
            Some(Holder { is_decided: false, .. }) => Some(Conflict::UndecidedHolder),
            _ if must_queue() => Some(Conflict::EarlierRequest),
            Some(_) => Some(Conflict::DecidedHolder),
            None => None,
        }
    }

    fn run(
        &mut self,
        waiting: Waiting,
        place: Place,
        shard: &mut Serving,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if shard.applied.is_restoring() && is_read_of_client(&waiting) {
            return self.end_wait(
                waiting,
                place,
                Verdict::Refuse(Failure::restoring()),
                shard,
                cx,
                turn,
            );
        }
        let released = shard.ownership.released;
        let (waiter, mut request) = match waiting {
            Waiting::Scan { part, slots, .. } if !shard.slots(cx).covers(slots) => {
                return shard.scans.finish(part, Err((Failure::moved(released), None)), turn);
            }
            Waiting::Request(waiter, request) if !shard.has_slots_of(&request, cx) => {
                return turn.moved(waiter, request.into_request(), released);
            }
            Waiting::Scan { part, .. } => {
                return shard.scans.note_ready(part, shard.key, shard.row_prefix);
            }
            Waiting::Request(waiter, request) => (waiter, request),
        };
        if let ShardRequest::Write(write) = &mut request {
            shard.adapt_deadlines(write, cx);
        }
        if let Some(catch_up) = &mut shard.catch_up {
            catch_up.charge(&request);
        }
        if let Some(indexer) = &mut shard.indexer {
            let next = shard.group.last_index().next();
            indexer.note_request(&request, shard.indexes, next, cx.now.instant);
        }
        for limiter in &mut *shard.limiters {
            limiter.note_request(
                &request,
                &|key| self.rewrites.length_of(key),
                shard.group.last_index().next(),
            );
        }
        if !request.is_write() {
            turn.stats.reads += request.count() as u64;
        }
        match request {
            ShardRequest::Read(read) => shard.read(waiter, read, &self.locks, cx, turn),
            ShardRequest::Reserve(reserve) => {
                self.grant_reservation(waiter.to, &reserve, place.0, shard, cx, turn)
            }
            ShardRequest::Write(write) => self.run_write(waiter, write, shard, cx, turn),
            ShardRequest::NoEffect(..) => unreachable!("`Replica::read_at` answers it"),
        }
    }

    fn run_write(
        &mut self,
        waiter: Waiter,
        request: WriteRequest,
        shard: &mut Serving,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Request::WriteShard(_, step) = &*request {
            if let Some(id) = self.reservations.of_commit(waiter.to, &request) {
                self.reservations.end(id, turn);
            }
            match &**step {
                ShardWrite::Prepare(prepare)
                    if self.locks.is_full_for(prepare, shard.limit_factor(cx), cx) =>
                {
                    return turn.refuse(waiter.to, FailureReason::Overloaded, LOCKS_FULL);
                }
                ShardWrite::Prepare(prepare) => {
                    self.locks.lock(prepare, cx.now.instant);
                }
                ShardWrite::Migrate(_) if shard.released_by(&request).is_some() => {
                    shard.hold.begin_switch(cx.now.instant)
                }
                ShardWrite::Resolve(id, Some(_)) => self.locks.note_decided(*id),
                _ => {}
            }
        }
        let cost = self.rewrites.cost_of(&request);
        // A released lock can admit many writes at once. A prepare has its locks, and cannot wait.
        let has_room = shard.clients.in_flight().has_room_for(cost, shard.limit_factor(cx));
        if !has_room && request.prepare().is_none() {
            return self.rewrites.delay(waiter, request, cost);
        }
        let is_relied_on = decided_by(&request).is_some_and(|id| self.locks.note_ending(id));
        shard.clients.add_write(waiter, request, cost);
        if is_relied_on {
            shard.clients.keep_last_write();
        }
    }
}
