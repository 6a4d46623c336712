//! The replicas on this node.
//!
//! [`Shards`] owns the replicas and a part for each job. A part has private state, and gets the
//! replicas and the other parts that it needs as arguments. It never names `Shards`.
//!
//! Only these modules have methods of `Shards`. They pass events to the parts, read them for the
//! node, or follow a path through many of them:
//!
//! | Module | Content |
//! |---|---|
//! | `start`, `lifecycle` | create the replicas from log and store; add and remove them later |
//! | `replacement` | stops, retires and recovers replicas |
//! | `events` | passes messages and the results of threads to the parts |
//! | `requests`, `requests::writes` | the path of a request: to its replica, an entry, and back |
//! | `replication::raft` | the path of an entry: to the log, to the followers and to the store |
//! | `condition`, `executor` | answer the questions of the node and of its executor |
//! | `report`, `stats` | the replicas as other nodes, the status and the metrics see them |
//!
//! The parts:
//!
//! | Module | Content |
//! |---|---|
//! | `replica` | one member of a Raft group, and the clients that wait for it |
//! | `requests` | reads, scans, cursors, sessions and expiry |
//! | `replication` | the queues of the log and the store, checkpoints, and the state of the disk |
//! | `budget` | keeps entries and waiting requests within their shares of the memory |
//! | `databases` | the sizes of databases, quotas, and the evictions of caches |
//! | `leadership` | elections, and the desired members and leader of each group |
//! | `snapshot` | snapshots for replicas that lack purged entries |
//! | `migration` | splits and merges |
//! | `watch` | recent changes, and the requests that read them |
//! | `search` | the views of searches, and the writers that they hold back |
//! | `indexes` | keeps the index rows of the shards led here up to date |
//! | `repair` | finds damaged replicas, and decides how they are repaired |
//! | `readiness` | whether the replicas have caught up after a start |

mod budget;
mod condition;
pub(crate) mod databases;
mod events;
mod executor;
mod group_set;
pub(crate) mod group_view;
mod indexes;
mod leadership;
mod lifecycle;
mod migration;
mod rate_limit;
mod readiness;
mod repair;
mod replacement;
mod replica;
mod replication;
mod report;
mod requests;
mod search;
mod snapshot;
mod start;
mod stats;
#[cfg(test)]
mod tests;
mod watch;

use crate::shards::databases::Databases;
use crate::shards::repair::first_growth::FirstGrowth;
use crate::shards::replication::log_reads::LogReads;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, ScanPartRequest, Turn};
use budget::Budget;
use bytes::Bytes;
use flotilla_control::ControlCommand;
use flotilla_storage::log::LogRecord;
use flotilla_types::{GroupId, Instant, LogIndex, Rng, Term};
use leadership::election::{self, Ticks};
use leadership::hand_over::HandOvers;
use leadership::outages::Outages;
use leadership::{hand_over, membership};
use migration::Migrations;
use readiness::Readiness;
use repair::damage::Repairs;
use repair::recovery::Recoveries;
use repair::scrub::Scrubs;
use repair::unsure::UnsureReplicas;
use replica::table::Replicas;
use replication::apply_queue::ApplyQueue;
use replication::catch_up;
use replication::fast_followers::FastFollowers;
use replication::log_queue::LogQueue;
use replication::store_state::StoreState;
use replication::write_batch::WriteBatch;
use requests::cursors::Cursors;
use requests::reads::Reads;
use requests::scan::ScanParts;
use requests::{expiry, lag};
use snapshot::disk_space::Copies;
use snapshot::sender::Transfers;
use watch::Watches;

/// The replicas on this node, and their work for the log and apply threads.
pub(crate) struct Shards {
    replicas: Replicas,
    fast_followers: FastFollowers,
    write_batch: WriteBatch,
    rng: Rng,
    log: LogQueue,
    log_reads: LogReads,
    apply: ApplyQueue,
    reads: Reads,
    scans: ScanParts,
    cursors: Cursors,
    homes: requests::homes::Homes,
    watches: Watches,
    migrations: Migrations,
    transfers: Transfers,
    copies: Copies,
    scrubs: Scrubs,
    recoveries: Recoveries,
    repairs: Repairs,
    unsure: UnsureReplicas,
    first_growth: FirstGrowth,
    databases: Databases,
    indexing: indexes::Indexing,
    hand_overs: HandOvers,
    outages: Outages,
    ticks: Ticks,
    store: StoreState,
    budget: Budget,
    readiness: Readiness,
}

impl Shards {
    /// Proposes the writes of one group with work, and takes what its Raft group has ready. Returns
    /// whether there was such a group.
    pub(crate) fn advance_group(&mut self, cx: &Context, turn: &mut Turn) -> bool {
        if self.log.is_full() {
            return false;
        }
        // Groups take turns, because the first one to propose may use up the room for entries.
        let start = GroupId(self.write_batch.next_group);
        let Some(group) = self.replicas.take_dirty(start) else { return false };
        self.propose_pending(group, cx, turn);
        self.take_readies(group, cx, turn);
        self.handle_leader_change(group, cx, turn);
        true
    }

    pub(crate) fn begin_reads(&mut self, cx: &Context, turn: &mut Turn) {
        self.reads.begin_check(&mut self.replicas, &mut self.scans, cx, turn);
        self.scans.read_ready(turn);
        self.watches.answer(&mut self.replicas, cx, turn);
    }

    pub(crate) fn has_due_watches(&self) -> bool {
        self.watches.has_work()
    }

    /// Collects the jobs of this turn for the log and apply threads.
    pub(crate) fn send_jobs(&mut self, cx: &Context, turn: &mut Turn) {
        self.write_batch.end(&self.fast_followers, cx);
        self.budget.refuse_surplus(&mut self.replicas, cx, turn);
        self.transfers.read_next_chunk(cx, turn);
        self.log_reads.begin(&self.replicas, &mut self.log, cx);
        if let Some(job) = self.log.take_job() {
            turn.stats.log_jobs += 1;
            turn.effects.log = Some(job);
        }
        let due = self.apply.take_due(cx.config.memory.unapplied_bytes);
        if !due.is_empty() {
            turn.effects.store.push(StoreJob::Apply(due));
        }
    }

    /// `missed`: ticks before this one that the idle node slept through.
    pub(crate) fn tick(&mut self, missed: usize, cx: &Context, turn: &mut Turn) {
        self.ticks.add(missed + 1);
        self.write_batch.release(&mut self.replicas);
        self.budget.count(&self.replicas, cx);

        self.use_room(cx, turn);
        self.fast_followers.tick(&mut self.replicas, cx);
        if self.is_heartbeat_tick(cx) {
            self.fast_followers.send_deferred(&mut self.replicas);
        }
        self.unsure.tick(&mut self.replicas, &self.repairs, &mut self.log, cx, turn);
        election::tick_replicas(missed, &mut self.replicas, cx);
        if self.is_heartbeat_tick(cx) {
            lag::send_commits(&mut self.replicas, cx, turn);
            budget::needed::announce(&self.replicas, &self.transfers, cx, turn);
        }
        self.readiness = self.readiness.current(&self.replicas, cx);
        self.apply.release_all();
        election::replace_dead_leaders(&mut self.replicas, cx);
        self.expire_requests(cx, turn);
        self.watches.tick(&self.replicas, cx);
        let room = self.room_for_expiry(cx);
        expiry::find_expired(&mut self.replicas, room, cx, turn);
        self.databases.tick(
            &mut self.replicas,
            &mut self.scans,
            &mut self.watches.backups,
            &self.store,
            cx,
            turn,
        );
        self.indexing.tick(&mut self.replicas, &mut self.scans, &self.store, cx, turn);
        self.scrubs.step(&self.apply, cx, turn);
        self.transfers.pace(cx, turn);
        let kept_bytes_max = self.store.disk.kept_bytes_max(cx);
        catch_up::pace_writes(
            &mut self.replicas,
            &self.transfers,
            kept_bytes_max,
            &mut self.scans,
            cx,
            turn,
        );
        if self.store.is_sweep_due() && self.budget.merges.admit_sweep() {
            self.store.continue_sweep(turn);
        }
        self.store.checkpoints.begin_if_due(&self.store.disk, cx, turn);
    }

    /// Gives the ticks that a slow node has dropped to the replicas that are cut off.
    pub(crate) fn make_up_ticks(&mut self, count: usize, cx: &Context) {
        election::make_up_ticks(count, &mut self.replicas, cx);
    }

    /// Whether the groups led here send their heartbeats in this tick. Other regular messages then
    /// need no wake-up of their own.
    pub(crate) fn is_heartbeat_tick(&self, cx: &Context) -> bool {
        self.ticks.is_heartbeat(cx)
    }

    /// The ticks that an idle node may sleep through.
    pub(crate) fn idle_ticks(&self, cx: &Context) -> usize {
        self.ticks.idle(&self.replicas, cx)
    }

    /// Moves the groups towards their desired state. `confirmed` is when the control group's leader
    /// last confirmed that the control state here is the latest, if that is recent enough.
    pub(crate) fn reconcile(&mut self, confirmed: Option<Instant>, cx: &Context, turn: &mut Turn) {
        self.transfers.expire(&mut self.replicas, cx, turn);
        self.copies.review(&self.replicas, cx);
        self.outages.report(&self.replicas, cx, turn);
        requests::transactions::drive_transactions(&mut self.replicas, cx, turn);
        requests::sessions::sweep_sessions(&mut self.replicas, cx, turn);
        self.hand_overs.begin_unless_fit(&mut self.replicas, &self.transfers, cx);
        if self.first_growth.ensure_stored(&self.replicas, &mut self.store, cx, turn) {
            membership::reconcile_members(
                confirmed,
                &mut self.replicas,
                &mut self.hand_overs,
                &self.repairs,
                cx,
            );
        }
        self.scrubs.begin_and_end(&mut self.replicas, &self.apply, &self.store.disk, cx, turn);
        self.ask_about_orphans(cx, turn);
        self.begin_recoveries(cx, turn);
        self.create_founders(cx, turn);
        self.databases.complete_tallies(&self.replicas, &self.store, cx, turn);
        self.indexing.look_for_indexes(&self.replicas);
        self.migrations.begin(&self.replicas, cx);
    }

    /// The node may have lost writes before its start. `reason` follows "because" in the log.
    pub(crate) fn become_unsure(&mut self, reason: &str, cx: &Context, turn: &mut Turn) {
        self.unsure.begin(reason, &mut self.replicas, &mut self.repairs, &mut self.log, cx, turn);
    }

    /// For a loss while this process runs, which an earlier mark does not cover.
    pub(crate) fn become_unsure_again(&mut self, reason: &str, cx: &Context, turn: &mut Turn) {
        self.unsure = UnsureReplicas::default();
        self.become_unsure(reason, cx, turn);
    }

    pub(crate) fn save_identity(&mut self, identity: Bytes) {
        self.log.push(LogRecord::Identity(identity));
    }

    pub(crate) fn serve_scan(&mut self, part: ScanPartRequest, cx: &Context, turn: &mut Turn) {
        self.scans.begin(part, &mut self.replicas, &mut self.reads, cx, turn);
    }

    /// Proposes a command to the control group, if this node leads it.
    pub(crate) fn propose_control(
        &mut self,
        command: &ControlCommand,
        turn: &mut Turn,
    ) -> Option<(LogIndex, Term)> {
        let replica =
            self.replicas.get_mut(&GroupId::CONTROL).filter(|replica| replica.is_leader())?;
        if replica.holds_writes_for_pair() {
            return None;
        }
        let (term, index) = replica.group.propose(command.encode()).ok()?;
        turn.stats.proposals += 1;
        self.replicas.mark_dirty(GroupId::CONTROL);
        Some((index, term))
    }

    /// Continues the snapshots and migrations whose pause is over.
    pub(crate) fn advance_copies(&mut self, cx: &Context, turn: &mut Turn) {
        self.transfers.resume(cx, turn);
        self.migrations.advance(&mut self.replicas, &self.transfers, cx, turn);
    }

    /// When [`Shards::advance_copies`] is due.
    pub(crate) fn next_copy_step(&self) -> Option<Instant> {
        self.migrations.next_step().into_iter().chain(self.transfers.next_step()).min()
    }

    /// Hands over all leaderships before the process ends.
    pub(crate) fn hand_over_all(&mut self, cx: &Context) {
        for group in self.replicas.led() {
            hand_over::to_best_successor(group, &mut self.replicas, cx);
        }
    }
}
