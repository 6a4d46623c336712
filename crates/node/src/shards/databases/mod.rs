//! Enforces the limits of databases in the shards led here (decision 93).
//!
//! | Module | Content |
//! |---|---|
//! | `limiter` | a shard's part of one limit: which writes wait, and which are refused |
//! | `brake` | slows a cache for a low disk or a slow backup |
//! | `victims`, `read_marks` | which keys a cache evicts |
//! | `usage`, `room` | the sizes of databases, and what the disk can give to caches |

pub(crate) mod brake;
pub(crate) mod limiter;
mod read_marks;
pub(crate) mod room;
mod usage;
mod victims;

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replica::waiting::Wake;
use crate::shards::replication::store_state::StoreState;
use crate::shards::requests::scan::ScanParts;
use crate::shards::watch::backups::Backups;
use crate::turn::effect::{ReplyTo, StoreJob, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::databases::{Allowance, Allowances, Candidate, DatabaseStep, WaitCause};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::transaction::{ShardReply, ShardWrite};
use flotilla_state_machine::PageJob;
use flotilla_types::{GroupId, Instant, ReplicaKey, Space, planted_bug};
use limiter::{Limiter, TickInput};
use room::{DiskUse, RecentSpace, Retreat};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// The first count reads a whole shard.
const COUNT_TIME_MAX: Duration = Duration::from_hours(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const DAMAGE_PAUSE: Duration = Duration::from_secs(60);

/// The allowances that this node has got, the use of its disk, and the chores in progress.
#[derive(Debug, Default)]
pub(crate) struct Databases {
    latest: Allowances,
    received_at: Instant,
    disk: Option<DiskUse>,
    space: RecentSpace,
    retreat: Retreat,
    /// When writers have last been seen waiting, on any node.
    waits: BTreeMap<(Space, WaitCause), Instant>,
    /// By the numbers of their requests.
    tasks: BTreeMap<u64, Task>,
}

/// A request in flight, or the pause after its failure.
#[derive(Debug)]
struct Task {
    group: GroupId,
    chore: Chore,
    until: Instant,
}

/// A shard does each of these one step at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Chore {
    Count,
    Fence,
    Evict(Space),
}

impl Replica {
    fn follow_limits(&mut self, cx: &Context) {
        let limits = &cx.control.databases.limits;
        self.limiters.retain(|limiter| limits.get(&limiter.database) == Some(&limiter.limit));
        for (&database, &limit) in limits {
            if self.limiters.iter().all(|limiter| limiter.database != database) {
                let limiter = Limiter::new(database, limit, self.usage_of(database).bytes, cx);
                self.limiters.push(limiter);
            }
        }
    }

    /// A shard from after the end of a cache may lack its fence. But a node that knows the shard
    /// also knows of that end.
    fn may_do_chores(&self, cx: &Context) -> bool {
        self.may_expire_keys(cx)
            && self.accepts_writes()
            && cx.control.groups.contains_key(&self.key().group)
    }
}

impl Databases {
    pub(super) fn note_disk_use(&mut self, disk: Option<DiskUse>) {
        self.disk = disk;
    }

    pub(super) fn handle_allowances(&mut self, allowances: Allowances, cx: &Context) {
        self.latest = allowances;
        self.received_at = cx.now.instant;
    }

    /// Gives the shards their fences, and counts those that were stored without a tally, one at a
    /// time.
    pub(super) fn complete_tallies(
        &mut self,
        replicas: &Replicas,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if store.is_stuck(cx) {
            return;
        }
        let fence = cx.control.databases.fence();
        for (&group, replica) in replicas.iter().filter(|(_, replica)| replica.may_do_chores(cx)) {
            let tally = replica.tally();
            // Any step begins the tally of an idle shard.
            let needs_tally = !tally.is_counted && replica.applied().tally().is_none();
            if tally.fence < fence || needs_tally {
                if !self.is_running(group, Chore::Fence) {
                    self.propose(group, Chore::Fence, DatabaseStep::Fence(fence), cx, turn);
                }
            } else if !tally.is_counted
                && self.tasks.values().all(|task| task.chore != Chore::Count)
            {
                self.read(replica.key(), Chore::Count, PageJob::Count, cx, turn);
            }
        }
    }

    pub(super) fn tick(
        &mut self,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        backups: &mut Backups,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.tasks.retain(|_, task| cx.now.instant < task.until);
        // New replicas have no limiters yet.
        follow_limits(replicas, cx);
        let limits = &cx.control.databases.limits;
        if limits.is_empty() {
            self.retreat = Retreat::default();
            return;
        }
        if let Some(disk) = self.disk {
            self.space.note(disk, cx.now.instant);
        }
        if self.retreat.is_due(cx.now.instant) {
            self.retreat.step(self.disk_shares(replicas, cx), cx.now.instant);
        }
        self.announce_waiting_writers(replicas, cx, turn);
        let backup_rate = backups.cache_rate(replicas, cx);
        let node_rate = self.disk.map(|disk| disk.bytes_per_second(replicas.bytes()));
        let parts: usize = replicas.values().map(|replica| replica.limit_factor(cx).times(1)).sum();

        for (&group, replica) in replicas.iter_mut() {
            let factor = replica.limit_factor(cx);
            let own_rate = node_rate.map(|rate| rate / parts as u64 * factor.times(1) as u64);
            let mark_bytes_max =
                factor.times(cx.config.memory.read_mark_bytes() / parts) / limits.len();
            for limiter in &mut replica.limiters {
                let granted = self.allowance_for(group, limiter);
                limiter
                    .tick(TickInput { granted, own_rate, backup_rate, mark_bytes_max, factor }, cx);
            }
        }
        for group in replicas.led() {
            self.enforce_limits(group, replicas, scans, store, cx, turn);
        }
    }

    /// Begins the evictions that are due, and admits the writes that have waited.
    #[inline]
    pub(super) fn enforce_limits(
        &mut self,
        group: GroupId,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if !cx.control.databases.limits.is_empty() {
            self.evict_and_admit(group, replicas, scans, store, cx, turn);
        }
    }

    fn evict_and_admit(
        &mut self,
        group: GroupId,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let is_stuck = store.is_stuck(cx);
        let Some(replica) = replicas.get_mut(&group) else { return };
        let mut limiters = std::mem::take(&mut replica.limiters);
        let mut has_room = false;
        for limiter in &mut limiters {
            let usage = replica.usage_of(limiter.database);
            limiter.bytes_of_keys = replica.without_index_rows(limiter.database, usage.bytes);
            limiter.note_slots(replica.ownership().slots, usage.bytes, cx.now.instant);
            has_room |= limiter.note_applied(usage, replica.applied().index());
            let chore = Chore::Evict(limiter.database);
            if !is_stuck
                && replica.may_do_chores(cx)
                && !self.is_running(group, chore)
                && let Some(mut search) = limiter.next_search()
            {
                planted_bug!(
                    cx,
                    EvictionFromWrongDatabase,
                    search.database =
                        Space::database(search.database.number() + 1).unwrap_or_default()
                );
                self.read(replica.key(), chore, PageJob::Candidates(search), cx, turn);
            }
        }
        replica.limiters = limiters;
        if has_room && replica.waiting.lock_waiters() > 0 {
            replica.wake(Wake::Credit, scans, cx, turn);
            replicas.mark_dirty(group);
        }
    }

    pub(super) fn has_task(&self, number: u64) -> bool {
        self.tasks.contains_key(&number)
    }

    /// Returns the shard whose chore has ended. Its limits must then be enforced.
    #[must_use]
    pub(super) fn handle_reply(
        &mut self,
        number: u64,
        reply: Reply,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<GroupId> {
        let Task { group, chore, .. } = self.tasks.remove(&number)?;
        let pause = match &reply {
            Reply::Failed(Failure { reason: FailureReason::Damaged, .. }) => DAMAGE_PAUSE,
            _ => RETRY_PAUSE,
        };
        let step = match (chore, reply) {
            (Chore::Count, Reply::Shard(ShardReply::Counts(bytes))) => {
                Some(DatabaseStep::Count(bytes))
            }
            (Chore::Evict(database), Reply::Shard(ShardReply::Candidates(found)))
                if !found.is_empty() =>
            {
                choose_victims(group, database, found, replicas, cx)
            }
            (_, Reply::Absent) => None,
            _ => {
                self.begin(Task { group, chore, until: cx.now.instant + pause }, turn);
                return None;
            }
        };
        let Some(step) = step else { return Some(group) };
        self.propose(group, chore, step, cx, turn);
        None
    }

    /// See [`TickInput::granted`]. It must be based on the present limit.
    fn allowance_for(
        &self,
        group: GroupId,
        limiter: &Limiter,
    ) -> Option<(Instant, Allowance, u64)> {
        let total = self.latest.totals.get(&limiter.database)?;
        let allowance = self.latest.shards.get(&(group, limiter.database))?;
        (total.limit == Some(limiter.limit)).then_some((self.received_at, *allowance, total.bytes))
    }

    fn is_running(&self, group: GroupId, chore: Chore) -> bool {
        self.tasks.values().any(|task| (task.group, task.chore) == (group, chore))
    }

    fn begin(&mut self, task: Task, turn: &mut Turn) -> ReplyTo {
        let number = turn.next_number();
        self.tasks.insert(number, task);
        ReplyTo::Task { task: number, participant: 0 }
    }

    fn read(
        &mut self,
        replica: ReplicaKey,
        chore: Chore,
        job: PageJob,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let until =
            cx.now.instant + if chore == Chore::Count { COUNT_TIME_MAX } else { STEP_TIME_MAX };
        let to = self.begin(Task { group: replica.group, chore, until }, turn);
        turn.effects.store.push(StoreJob::ReadPage { to, replica, job: Box::new(job) });
    }

    fn propose(
        &mut self,
        group: GroupId,
        chore: Chore,
        step: DatabaseStep,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let until = cx.now.instant + STEP_TIME_MAX;
        let waiter = Waiter::new(self.begin(Task { group, chore, until }, turn), until);
        turn.follow_ups.push(FollowUp::Send {
            waiter,
            request: Request::WriteShard(group, Arc::new(ShardWrite::Database(step))),
        });
    }
}

/// Gives each shard a limiter for each present limit. Followers get them too, so that a new
/// leader enforces them at once.
pub(super) fn follow_limits(replicas: &mut Replicas, cx: &Context) {
    for (_, replica) in replicas.iter_mut().filter(|(group, _)| **group != GroupId::CONTROL) {
        replica.follow_limits(cx);
    }
}

fn choose_victims(
    group: GroupId,
    database: Space,
    found: Vec<Candidate>,
    replicas: &mut Replicas,
    cx: &Context,
) -> Option<DatabaseStep> {
    // The step's epoch must be one at which the database is a cache.
    let limit = cx.control.databases.limits.get(&database).filter(|limit| limit.is_cache)?;
    let replica = replicas.get_mut(&group).filter(|replica| replica.may_do_chores(cx))?;
    let limiter = replica
        .limiters
        .iter_mut()
        .find(|limiter| (limiter.database, limiter.limit) == (database, *limit))?;
    let keys = limiter.choose_victims(found, replica.history.end().version());
    (!keys.is_empty()).then_some(DatabaseStep::Evict { epoch: cx.control.epoch, keys })
}
