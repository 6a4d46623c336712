//! Drives the migrations of the shards that this node leads (decision 28).
//!
//! A leader sends one request at a time, to its own shard or to the source. The state of the shard
//! and the control state show the next one, so a new leader just continues, and any request may
//! fail.

mod key_counts;
pub(crate) mod slot_stats;

use super::replica::Replica;
use super::snapshot::sender::Transfers;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::disk::Disk;
use crate::turn::effect::{Notice, ReplyTo, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_control::Stage;
use flotilla_protocol::migration::{
    Migration, MigrationStep, Pace, Page, PageEnd, PageRequest, Phase,
};
use flotilla_protocol::report::SlotReport;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::step_size::StepSize;
use flotilla_protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use flotilla_protocol::watch::Position;
use flotilla_state_machine::unused_version;
use flotilla_types::{GroupId, IdMap, Instant, ReplicaId, planted_bug};
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(30);
/// After a full or damaged disk. Each try reads a page, and uses up the rate limit that moves need
/// to repair or free the disk.
const DISK_PAUSE: Duration = Duration::from_secs(1);
/// Between two tries to release. Each can delay writes.
const RELEASE_PAUSE: Duration = Duration::from_secs(2);
/// While the node has clients, a shard rests twice as long as its last page took, but not longer
/// than this.
const REST_MAX: Duration = Duration::from_millis(50);

/// The migrations of the shards led here.
#[derive(Debug, Default)]
pub(crate) struct Migrations {
    migrators: IdMap<GroupId, Migrator>,
}

/// What a leader remembers between two requests.
#[derive(Debug, Default)]
struct Migrator {
    /// The request in flight, or the last one.
    task: u64,
    /// Also the deadline of the request in flight.
    next_at: Instant,
    /// When the last page was requested.
    asked_at: Instant,
    /// Of the last page, with the serial that the shard has after it.
    pace: Option<(u64, Pace)>,
    /// The end of that page. A delayed page with the same serial may have taken its place.
    page_position: Position,
    release_asked_at: Option<Instant>,
    /// The request of the last release.
    release_task: u64,
    next_release_at: Instant,
    since: Instant,
    copied_bytes: u64,
    page_size: StepSize,
}

fn step(group: GroupId, step: MigrationStep) -> Request {
    Request::WriteShard(group, Arc::new(ShardWrite::Migrate(step)))
}

fn read(group: GroupId, read: ShardRead) -> Request {
    Request::ReadShard(group, Arc::new(read))
}

/// The slots must not move to a shard that has fewer voters than their source.
fn has_voters(target: &Replica, voters: u32, cx: &Context) -> bool {
    planted_bug!(cx, OpenWithFewerVoters, return true);
    target.group.membership().voters.len() >= voters as usize
}

impl Migrator {
    fn send(&mut self, request: Request, cx: &Context, turn: &mut Turn) {
        self.task = turn.next_number();
        self.next_at = cx.now.instant + TIMEOUT;
        let waiter = Waiter::new(ReplyTo::Task { task: self.task, participant: 0 }, self.next_at);
        turn.follow_ups.push(FollowUp::Send { waiter, request });
    }

    /// The pause between a successful request and the next one.
    fn rest(&self, transfers: &Transfers, cx: &Context) -> Duration {
        let now = cx.now.instant;
        match self.pace {
            Some((_, Pace::Urgent)) => Duration::ZERO,
            Some((_, Pace::CaughtUp { .. })) => RETRY_PAUSE,
            Some(_) if transfers.allowance(cx) == 0 => RETRY_PAUSE,
            _ if !transfers.has_clients(now) => Duration::ZERO,
            _ => (2 * (now - self.asked_at)).min(REST_MAX),
        }
    }

    /// Proposes a page to the shard of `replica`.
    fn load(
        &mut self,
        page: Box<Page>,
        replica: &Replica,
        transfers: &mut Transfers,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let group = replica.key().group;
        match page.end {
            PageEnd::Abort(position) => {
                let Some(migration) = incoming(replica, cx) else {
                    self.next_at = cx.now.instant + RETRY_PAUSE;
                    return;
                };
                let abort = MigrationStep::Abort { migration, position };
                return self.send(step(group, abort), cx, turn);
            }
            PageEnd::Copied(ref copied, pace) => {
                self.page_position = copied.position;
                let sizes =
                    page.changes.iter().map(|row| row.key.as_bytes().len() + row.value.len());
                let bytes = sizes.sum::<usize>() as u64;
                transfers.spend(bytes);
                turn.stats.migrated_bytes += bytes;
                self.copied_bytes += bytes;
                self.pace = Some((page.serial + 1, pace));
            }
            PageEnd::Restart => {
                let line = "a split or merge starts over: if this repeats, raise \
                            --memory-bytes or --watch-history-bytes on all nodes";
                turn.notify(Notice::warning(line).of_group(group));
            }
            _ => {}
        }
        self.send(step(group, MigrationStep::Load(page)), cx, turn);
    }

    /// The release, if the last page has left the target up to date.
    fn release(&mut self, replica: &mut Replica, cx: &Context) -> Option<Request> {
        let own = replica.ownership();
        let now = cx.now.instant;
        let Phase::Receiving(migration, copied) = &own.phase else { return None };
        let (serial, Pace::CaughtUp { growth, voters }) = self.pace? else { return None };
        let is_applied = serial == own.serial && self.page_position == copied.position;
        if !is_applied || !has_voters(replica, voters, cx) || now < self.next_release_at {
            return None;
        }
        let migration = *migration;
        let size = own.foreign.minus(growth);
        if replica.awaits_index_rows(now) {
            return None;
        }
        self.pace = Some((serial, Pace::Urgent));
        self.release_asked_at = Some(now);
        let number = migration.number;
        let position = replica.history.end();
        planted_bug!(cx, OpenWithFewerVoters, {
            let unchecked = MigrationStep::Release { number, size, position };
            replica.begin_switch(now);
            return Some(step(migration.source.group(), unchecked));
        });
        // The source may have gained voters since its last page.
        let target_voters = replica.group.membership().voters.len() as u32;
        let release = MigrationStep::CheckedRelease { number, size, position, target_voters };
        let request = step(migration.source.group(), release);
        replica.begin_switch(now);
        Some(request)
    }
}

/// The migration of which the replica's shard is the target, until it opens or aborts.
fn incoming(replica: &Replica, cx: &Context) -> Option<Migration> {
    let record = cx.control.layout.migration_of(replica.key().group.shard()?)?;
    let is_incoming =
        record.stage == Stage::Copying && record.migration.target.group() == replica.key().group;
    (is_incoming && replica.ownership().may_abort(record.migration)).then_some(record.migration)
}

fn page_bytes_min(cx: &Context) -> usize {
    2 * cx.config.snapshot_chunk_bytes
}

/// `copy_bytes` is what the link and the rate limit allow.
fn next_request(replica: &Replica, copy_bytes: u64, cx: &Context) -> Option<Request> {
    let group = replica.key().group;
    let own = replica.ownership();
    let layout = &cx.control.layout;
    let shard = group.shard()?;
    if !replica.is_leader() || replica.is_restoring() || cx.is_shutting_down {
        return None;
    }

    let page = |group, phase, bytes: u64| {
        let bytes_max = bytes as u32;
        read(group, ShardRead::Page(PageRequest { serial: own.serial, phase, bytes_max }))
    };
    // A damaged target cannot load pages. If the source has released the slots, they have no owner
    // until the abort.
    if !replica.accepts_writes()
        && let Some(migration) = incoming(replica, cx)
    {
        return Some(page(migration.source.group(), Phase::Aborted(migration), 0));
    }
    match (&own.phase, layout.migration_of(shard)) {
        (Phase::Receiving(migration, _), _) => {
            Some(page(migration.source.group(), own.phase.clone(), copy_bytes))
        }
        (Phase::Cleaning(_), _) => Some(page(group, own.phase.clone(), page_bytes_min(cx) as u64)),
        (_, Some(record))
            if record.stage == Stage::Copying && own.number < record.migration.number =>
        {
            let migration = record.migration;
            let owned = layout.slots.slots_of(shard).unwrap_or_default();
            if own.phase == Phase::Idle {
                return Some(step(group, MigrationStep::Begin { migration, owned }));
            }
            let version = unused_version(ReplicaId(cx.control.next_replica), cx.time());
            Some(step(group, MigrationStep::Undo { number: own.number, owned, version }))
        }
        (Phase::Idle, None) => {
            let is_large = cx
                .config
                .shard_rules
                .is_some_and(|rules| replica.applied().bytes() > rules.bytes_max)
                && replica.slot_stats.is_outdated(replica.applied().bytes());
            is_large.then(|| read(group, ShardRead::Sizes(replica.slot_stats.cursor())))
        }
        (Phase::Released(migration), Some(record))
            if (record.migration, record.stage) == (*migration, Stage::Cleaning) =>
        {
            Some(step(group, MigrationStep::Clean { number: migration.number }))
        }
        _ => None,
    }
}

impl Migrations {
    /// Looks for shards with a step to take.
    pub(super) fn begin(&mut self, replicas: &Replicas, cx: &Context) {
        for (group, replica) in replicas.iter() {
            if next_request(replica, 0, cx).is_some() {
                let migrator = Migrator { since: cx.now.instant, ..Migrator::default() };
                self.migrators.entry(*group).or_insert(migrator);
            }
        }
    }

    pub(crate) fn advance(
        &mut self,
        replicas: &mut Replicas,
        transfers: &Transfers,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.migrators.retain(|group, migrator| {
            let Some(replica) = replicas.get_mut(group).filter(|replica| replica.is_leader())
            else {
                return false;
            };
            if cx.now.instant < migrator.next_at {
                return true;
            }
            migrator.pace = None;
            migrator.asked_at = cx.now.instant;
            let bytes =
                migrator.page_size.begin(page_bytes_min(cx), cx.copy_bytes(), cx.now.instant);
            let Some(request) =
                next_request(replica, transfers.allowance(cx).min(bytes as u64), cx)
            else {
                return false;
            };
            migrator.send(request, cx, turn);
            true
        });
    }

    pub(crate) fn has_task(&self, task: u64) -> bool {
        self.migrators.values().any(|migrator| migrator.task == task)
    }

    pub(crate) fn handle_reply(
        &mut self,
        task: u64,
        reply: Reply,
        replicas: &mut Replicas,
        transfers: &mut Transfers,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some((group, migrator)) =
            self.migrators.iter_mut().find(|(_, migrator)| migrator.task == task)
        else {
            return;
        };
        let Some(replica) = replicas.get_mut(group) else { return };
        let now = cx.now.instant;
        if task == migrator.release_task {
            migrator.next_release_at = now + RELEASE_PAUSE;
        }
        migrator.next_at = now + migrator.rest(transfers, cx);
        match reply {
            Reply::Failed(Failure {
                reason: FailureReason::DiskFull | FailureReason::Damaged,
                ..
            }) => migrator.next_at = now + DISK_PAUSE,
            Reply::Failed(_) => migrator.next_at = now + RETRY_PAUSE,
            Reply::Shard(ShardReply::Sizes(rows, cursor)) => {
                replica.slot_stats.add_sizes(rows, cursor, replica.applied().bytes())
            }
            Reply::Shard(ShardReply::Page(page)) => {
                migrator.load(page, replica, transfers, cx, turn)
            }
            _ => {
                if let Some(release) = migrator.release(replica, cx) {
                    migrator.send(release, cx, turn);
                    migrator.release_task = migrator.task;
                } else if replica.ownership().phase == Phase::Idle
                    && let Some(asked) = migrator.release_asked_at.take()
                {
                    turn.stats.migration_wait_us = (now - asked).as_micros() as u64;
                }
            }
        }
    }

    pub(super) fn slot_report(&self, replica: &Replica, disk: &Disk, cx: &Context) -> SlotReport {
        let own = replica.ownership();
        let speed = |migrator: &Migrator| {
            (1_000 * migrator.copied_bytes)
                .checked_div((cx.now.instant - migrator.since).as_millis() as u64)
        };
        let has_load = replica.measured_load(cx.now.instant).is_some_and(|load| load > 0);
        SlotReport {
            clock_ahead_ms: replica.clock_ahead_ms(cx.time(), cx),
            finished: if own.has_finished() { own.number } else { 0 },
            released: own.released,
            foreign_bytes: own.foreign.bytes.max(0).unsigned_abs(),
            bytes_per_second: self.migrators.get(&replica.key().group).and_then(speed).unwrap_or(0),
            has_transactions: match own.phase {
                Phase::Sending(_) => replica.release_waits_for_locks(),
                _ => {
                    let locks = replica.waiting.locks();
                    locks.holder_count() + locks.committed_count() > 0 || replica.may_have_results()
                }
            },
            is_disk_full: disk.is_full(),
            by_size: replica.slot_stats.by_size(),
            by_load: if has_load { replica.slot_stats.by_load() } else { None },
        }
    }

    pub(super) fn is_active(&self, group: GroupId) -> bool {
        self.migrators.contains_key(&group)
    }

    /// When [`Migrations::advance`] is due.
    pub(super) fn next_step(&self) -> Option<Instant> {
        self.migrators.values().map(|migrator| migrator.next_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SHARD, at, context};
    use flotilla_protocol::migration::Copied;
    use flotilla_types::{ShardId, Slots};

    #[test]
    fn leader_has_one_request_in_flight_and_stops_when_its_replica_leaves() {
        let mut cx = context();
        let mut replica = Replica::lone_leader(&cx);
        replica.fake_applied(|result| result.ownership.phase = Phase::Cleaning(None));
        let mut replicas = Replicas::default();
        replicas.insert(replica);
        let transfers = Transfers::new(cx.now.instant);
        let mut migrations = Migrations::default();
        migrations.begin(&replicas, &cx);
        let requests = [0, 9, 10].map(|second| {
            cx.now = at(second);
            let mut turn = Turn::default();
            migrations.advance(&mut replicas, &transfers, &cx, &mut turn);
            turn.follow_ups.len()
        });
        assert_eq!(requests, [1, 0, 1]);

        replicas.remove(&SHARD.group);
        migrations.advance(&mut replicas, &transfers, &cx, &mut Turn::default());
        assert_eq!(migrations.next_step(), None);
    }

    /// The release carries the counts of the last page. With those of another page, the source
    /// would miscount its keys.
    #[test]
    fn slots_are_not_released_if_a_delayed_page_took_the_place_of_the_last_one() {
        let cx = context();
        let migration =
            Migration { number: 1, source: ShardId(1), target: ShardId(0), slots: Slots::ALL };
        let copied = |position| Copied { position: Position(position), ..Copied::default() };
        let releases = |applied_position| {
            let mut replica = Replica::lone_leader(&cx);
            let mut migrator = Migrator::default();
            let end = PageEnd::Copied(
                copied(20),
                Pace::CaughtUp { growth: Default::default(), voters: 1 },
            );
            let page = Box::new(Page { serial: 0, changes: Vec::new(), results: Vec::new(), end });
            migrator.load(
                page,
                &replica,
                &mut Transfers::new(cx.now.instant),
                &cx,
                &mut Turn::default(),
            );
            replica.fake_applied(|result| {
                result.ownership.serial = 1;
                result.ownership.phase = Phase::Receiving(migration, copied(applied_position));
            });
            migrator.release(&mut replica, &cx).is_some()
        };
        assert_eq!([10, 20].map(releases), [false, true]);
    }
}
