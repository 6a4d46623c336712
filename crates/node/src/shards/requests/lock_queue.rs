//! Every write and confirmed read passes the lock table here. If a transaction has one of its keys,
//! it waits in the leader's memory.
//!
//! Only prepares take locks. They never overtake an earlier request for the same key, so nothing
//! starves.

use super::locks::Holder;
use super::scan::ScanParts;
use crate::protocol::request::{Failure, FailureReason, Reply, Request};
use crate::protocol::transaction::{ShardRead, ShardReply, Step};
use crate::protocol::watch::ListRequest;
use crate::shards::replica::Replica;
use crate::shards::replica::clients::{NOT_CONFIRMED, Waiting};
use crate::state_machine::PageJob;
use crate::turn::effect::{ReadJob, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_types::{Instant, Key, KeyRange, PlantedFault};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const WAITING_MAX: usize = 10_000;
const WAITING_BYTES_MAX: usize = 64 << 20;
/// The longest wait of a transaction with locks in lower shards. Their leaders abort it after 5 s,
/// and with it all older attempts of its node that wait here.
const WAIT_WITH_LOCKS_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct LockQueue {
    /// In the order of their numbers.
    entries: Vec<Entry>,
    keys: BTreeSet<(Key, u64)>,
    ranges: BTreeMap<u64, KeyRange>,
    bytes: usize,
    next_number: u64,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    waiting: Waiting,
    until: Instant,
    /// While this key is in the way, its thousands of others need no check.
    blocker: Option<Key>,
}

impl LockQueue {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn take(&mut self) -> impl Iterator<Item = Waiting> + use<> {
        std::mem::take(self).entries.into_iter().map(|entry| entry.waiting)
    }

    fn push(&mut self, entry: Entry) {
        self.ranges.extend(range_of(&entry.waiting).map(|range| (entry.number, range)));
        if let Waiting::Request(_, request) = &entry.waiting {
            self.keys.extend(request.keys().map(|key| (key.clone(), entry.number)));
            self.bytes += request.bytes();
        }
        self.next_number += 1;
        self.entries.push(entry);
    }

    fn forget(&mut self, entry: &Entry) {
        self.ranges.remove(&entry.number);
        if let Waiting::Request(_, request) = &entry.waiting {
            request.keys().for_each(|key| _ = self.keys.remove(&(key.clone(), entry.number)));
            self.bytes -= request.bytes();
        }
    }

    /// Whether an entry before `number` waits for the key.
    fn has(&self, key: &Key, number: u64) -> bool {
        self.keys.range((key.clone(), 0)..(key.clone(), number)).next().is_some()
            || self.ranges.range(..number).any(|(_, range)| range.contains(key.as_bytes()))
    }
}

fn range_of(waiting: &Waiting) -> Option<KeyRange> {
    match waiting {
        Waiting::Scan { range, .. } => Some(range.clone()),
        Waiting::Request(_, request) => match request.shard_read()? {
            ShardRead::Count(_) => Some(KeyRange::default()),
            ShardRead::List(ListRequest { filter, after: None, .. }) => Some(filter.range()),
            _ => None,
        },
    }
}

/// The state machine itself refuses writes during a restore.
fn is_read_of_client(waiting: &Waiting) -> bool {
    let Waiting::Request(_, request) = waiting else { return true };
    !request.is_write()
        && !matches!(
            request.shard_read(),
            Some(ShardRead::State(_) | ShardRead::List(ListRequest { is_for_restore: true, .. }))
        )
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
        let (number, now) = (self.lock_queue.next_number, cx.now.instant);
        if self.find_obstacle(&waiting, number, &mut None, cx).is_none() {
            return self.run(waiting, scans, cx, turn);
        }
        let until = now + self.begin_wait(&waiting, cx);
        let mut entry = Entry { number, waiting, until, blocker: None };
        match self.judge(&mut entry, cx) {
            Verdict::Wait if self.has_space_for(&entry.waiting) => self.lock_queue.push(entry),
            verdict => self.end_wait(entry.waiting, verdict, scans, cx, turn),
        }
    }

    /// A full queue must not keep a migration from ending.
    fn has_space_for(&self, waiting: &Waiting) -> bool {
        let is_full =
            self.lock_queue.len() >= WAITING_MAX || self.lock_queue.bytes >= WAITING_BYTES_MAX;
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
        if cx.config.has_fault(PlantedFault::UnorderedWaits) {
            return time;
        }
        let lowest = request.prepare().and_then(|prepare| prepare.participants.first());
        let has_locks = lowest.is_some_and(|group| *group != self.key.group);
        if has_locks { time.min(WAIT_WITH_LOCKS_MAX) } else { time }
    }

    /// Call this when locks were released, the leader changed, or time has passed.
    pub(crate) fn admit_waiting(&mut self, scans: &mut ScanParts, cx: &Context, turn: &mut Turn) {
        for mut entry in std::mem::take(&mut self.lock_queue.entries) {
            match self.judge(&mut entry, cx) {
                Verdict::Wait => self.lock_queue.entries.push(entry),
                verdict => {
                    self.lock_queue.forget(&entry);
                    self.end_wait(entry.waiting, verdict, scans, cx, turn);
                }
            }
        }
    }

    fn judge(
        &self,
        Entry { number, waiting, until, blocker }: &mut Entry,
        cx: &Context,
    ) -> Verdict {
        let Some(obstacle) = self.find_obstacle(waiting, *number, blocker, cx) else {
            return Verdict::Run;
        };
        let is_first_attempt = matches!(waiting, Waiting::Request(_, request) if request.prepare().is_some_and(|prepare| !prepare.may_wait));
        let may_wait = match obstacle {
            _ if !self.is_leader() => return Verdict::Route,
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
        let holder = match waiting {
            _ if self.is_held(waiting, cx) => return Some(Obstacle::Hold),
            Waiting::Request(_, request)
                if self.catch_up.as_ref().is_some_and(|catch_up| catch_up.delays(request, cx)) =>
            {
                return Some(Obstacle::CatchUp);
            }
            Waiting::Request(_, request) if let Some(slots) = self.released_by(request) => self
                .locks
                .holder_in_slots(slots)
                .filter(|_| !cx.config.has_fault(PlantedFault::ReleaseIgnoresLocks)),
            // A get is confirmed and up to date, so it can go before any transaction that is not
            // prepared here.
            Waiting::Request(_, Request::Get { key }) => self.locks.holder(key).filter(|holder| {
                holder.is_prepared && !cx.config.has_fault(PlantedFault::ReadIgnoresLock)
            }),
            // It may release locks.
            Waiting::Request(_, Request::Step(_, step)) if step.transaction().is_none() => None,
            _ if !self.is_leader() || self.applied_term != self.group.term() => {
                return Some(Obstacle::UnknownLocks);
            }
            _ if self.locks.holder_count() == 0 => None,
            Waiting::Request(_, request) if range_of(waiting).is_none() => {
                // The lowest rank is the strongest reason not to wait.
                let ranked = |key: &Key| match self.locks.holder(key) {
                    Some(holder) if !holder.is_decided => {
                        Some((u8::from(holder.stuck_on.is_none()), Obstacle::Holder(holder)))
                    }
                    _ if request.prepare().is_some() && self.lock_queue.has(key, number) => {
                        Some((2, Obstacle::Queue))
                    }
                    holder => holder.map(|holder| (3, Obstacle::Holder(holder))),
                };
                if let Some((_, obstacle)) = blocker.as_ref().and_then(ranked) {
                    return Some(obstacle);
                }
                let ((_, obstacle), key) = request
                    .keys()
                    .filter_map(|key| Some((ranked(key)?, key)))
                    .min_by_key(|((rank, _), _)| *rank)?;
                *blocker = Some(key.clone());
                return Some(obstacle);
            }
            _ => self
                .locks
                .holder_in(&range_of(waiting)?)
                .filter(|_| !cx.config.has_fault(PlantedFault::ScanIgnoresLock)),
        };
        holder.map(Obstacle::Holder)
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
        let (to, replica) = (waiter.to, self.key);
        let page = |job| StoreJob::ReadPage { to, replica, job: Box::new(job) };
        turn.stats.reads += u64::from(!request.is_write());
        match request {
            Request::Get { key } => turn.effects.reads.push(ReadJob {
                to,
                replica,
                filing: self.filing,
                key,
                clock: self.expiry.clock,
                lag_ms: None,
            }),
            Request::ReadShard(_, read) => match &*read {
                ShardRead::Part { .. } => turn.effects.store.push(StoreJob::ReadPart {
                    to,
                    replica,
                    read,
                    now: self.time(cx),
                }),
                ShardRead::List(request) => {
                    turn.effects.store.push(page(PageJob::List(request.clone())))
                }
                ShardRead::Sizes(after) => {
                    turn.effects.store.push(page(PageJob::Sizes(after.clone())))
                }
                ShardRead::Page(request) => self.read_page(to, request, cx, turn),
                ShardRead::State(_) => {
                    turn.answer(to, Reply::Shard(ShardReply::State(self.state())))
                }
                _ if self.ownership.is_recovered => {
                    turn.answer(to, Reply::Shard(ShardReply::Uncounted))
                }
                _ => turn.answer(to, Reply::Shard(ShardReply::Count(self.own_keys()))),
            },
            Request::Step(_, ref step) => {
                match &**step {
                    Step::Prepare(_) if self.locks.is_full() => {
                        return turn.refuse(
                            to,
                            FailureReason::Overloaded,
                            "the shard has too many open transactions: try again shortly",
                        );
                    }
                    Step::Prepare(prepare) => _ = self.locks.lock(prepare, cx.now.instant),
                    Step::Migrate(_) if self.released_by(&request).is_some() => {
                        self.hold.begin_switch(cx.now.instant)
                    }
                    Step::Resolve(id, Some(_)) => self.locks.note_decided(*id),
                    _ => {}
                }
                self.clients.add_write(waiter, request);
            }
            request => self.clients.add_write(waiter, request),
        }
    }
}
