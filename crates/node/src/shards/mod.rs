//! The replicas on this node.
//!
//! [`Shards`] has a file for each of its tasks:
//!
//! | Module | Content |
//! |---|---|
//! | `start` | creates the replicas from log and store |
//! | `replicas`, `replica`, `clients` | the members of Raft groups, and the clients that wait for them |
//! | `requests`, `writes`, `reads`, `scan`, `cursors` | requests of clients |
//! | `locks`, `lock_queue` | the keys of prepared transactions, and the requests that wait for them |
//! | `rewrites` | limits the small writes that copy large values |
//! | `history`, `watch` | recent changes, and the requests that read them |
//! | `raft` | passes what Raft has ready to the log, to other nodes and to the apply thread |
//! | `fast_followers`, `write_batch` | a busy leader sends entries to a quorum first, and in fuller batches |
//! | `log_queue`, `apply_queue` | work for the log and apply threads |
//! | `checkpoints` | when the store writes its rows to the disk |
//! | `snapshot_sender`, `snapshot_receiver` | snapshots for replicas that lack purged entries |
//! | `catch_up` | slows writes that a new replica cannot catch up with |
//! | `membership`, `leadership` | the desired members and leaders of each group |
//! | `migration`, `ownership`, `slot_stats` | splits and merges: the steps, the requests meanwhile, the borders |
//! | `damage`, `divergence`, `scrub`, `recovery` | damaged replicas and their replacement |
//! | `leader_clock` | the time of new entries |
//! | `expiry`, `lag` | expired keys; the age of stale reads |
//! | `readiness` | whether the replicas have caught up after a start |
//! | `report` | what other nodes and the status document show of the replicas here |

mod leadership;
mod migration;
mod rate_limit;
mod readiness;
mod repair;
mod replica;
mod replication;
mod report;
mod requests;
mod snapshot;
mod start;
mod stats;
#[cfg(test)]
mod tests;
mod watch;

use crate::boot;
use crate::control::{ControlCommand, PlacementStatus};
use crate::protocol::message::PeerMessage;
use crate::protocol::ownership::Ownership;
use crate::state_machine::{GENESIS_START, ReplicaState, Scanned};
use crate::turn::effect::{Notice, RangeJob, StoreJob};
use crate::turn::event::StoreEvent;
use crate::turn::{Context, ScanPartRequest, Turn};
use bytes::Bytes;
use flotilla_consensus::{Group, GroupConfig, ReadConfirm, ReadConfirmed, Restored};
use flotilla_storage::log::LogRecord;
use flotilla_types::{
    GroupId, Instant, LogIndex, Membership, NodeId, ReplicaId, ReplicaKey, Rng, Term, planted_bug,
};
use migration::Migrator;
use readiness::Readiness;
use repair::damage::Damaged;
use repair::recovery::Recoveries;
use repair::scrub::Scrubs;
use replica::Replica;
use replica::table::Replicas;
use replication::apply_queue::ApplyQueue;
use replication::checkpoints::Checkpoints;
use replication::disk::Disk;
use replication::fast_followers::FastFollowers;
use replication::log_queue::LogQueue;
use replication::write_batch::WriteBatch;
pub use report::GroupView;
use requests::cursors::Cursors;
use requests::reads::Reads;
use requests::scan::ScanParts;
use snapshot::sender::Transfers;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use watch::Watches;

/// A replica without a leader for this long asks whether it was removed: 10 election timeouts.
const ORPHAN_AFTER: Duration = Duration::from_secs(12);

/// By then, the other nodes know a new shard too.
const FOUNDING_TIME: Duration = Duration::from_millis(150);

/// The replicas on this node, and their work for the log and apply threads.
pub(crate) struct Shards {
    replicas: Replicas,
    /// Replicas that were removed from this node and never run here again.
    tombstones: BTreeSet<ReplicaKey>,
    /// Damage may have hidden replicas that were here and voted. No replica is created until the
    /// current control state shows them.
    may_hide_replicas: bool,
    /// Groups that may have something to propose or to send.
    dirty: BTreeSet<GroupId>,
    fast_followers: FastFollowers,
    write_batch: WriteBatch,
    rng: Rng,
    log: LogQueue,
    apply: ApplyQueue,
    reads: Reads,
    scans: ScanParts,
    cursors: Cursors,
    watches: Watches,
    migrators: BTreeMap<GroupId, Migrator>,
    transfers: Transfers,
    scrubs: Scrubs,
    recoveries: Recoveries,
    damaged: Damaged,
    /// When this node last handed over the leadership of a group on purpose.
    transferred: BTreeMap<GroupId, Instant>,
    /// Groups whose loss of a leader was logged.
    reported_outages: BTreeSet<GroupId>,
    ticks: usize,
    disk: Disk,
    checkpoints: Checkpoints,
    is_sweep_due: bool,
    readiness: Readiness,
}

impl Shards {
    /// Proposes the writes of one group with work, and takes what its Raft group has ready. Returns
    /// whether there was such a group.
    pub(crate) fn advance_group(&mut self, cx: &Context, turn: &mut Turn) -> bool {
        if self.log.is_full() {
            return false;
        }
        let Some(group) = self.dirty.pop_first() else { return false };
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
        self.end_write_batch(cx);
        if let Some(job) = self.log.take_job() {
            turn.stats.log_jobs += 1;
            turn.effects.log = Some(job);
        }
        let due = self.apply.take_due();
        if !due.is_empty() {
            turn.effects.store.push(StoreJob::Apply(due));
        }
    }

    /// `missed`: ticks before this one that the idle node slept through.
    pub(crate) fn tick(&mut self, missed: usize, cx: &Context, turn: &mut Turn) {
        self.ticks += missed + 1;
        self.release_writes();
        self.tick_fast_followers(cx);
        self.tick_replicas(missed, cx);
        self.send_commits(cx, turn);
        self.readiness = self.current_readiness(cx);
        self.apply.release_all();
        self.replace_dead_leaders(cx);
        self.expire_requests(cx, turn);
        self.watches.tick(&self.replicas, cx);
        self.find_expired(cx, turn);
        self.step_scrubs(cx, turn);
        self.pace_transfers(cx, turn);
        self.pace_writes(cx, turn);
        if std::mem::take(&mut self.is_sweep_due) {
            turn.effects.store.push(StoreJob::Sweep);
        }
        self.begin_checkpoint_if_due(cx, turn);
    }

    /// Moves the groups towards their desired state. `confirmed` is when the control group's leader
    /// last confirmed that the control state here is the latest, if that is recent enough.
    pub(crate) fn reconcile(&mut self, confirmed: Option<Instant>, cx: &Context, turn: &mut Turn) {
        self.expire_transfers(cx, turn);
        self.report_outages(cx, turn);
        self.drive_transactions(cx, turn);
        self.hand_over_if_degraded(cx);
        self.reconcile_members(confirmed, cx);
        self.begin_and_end_scrubs(cx, turn);
        self.ask_about_orphans(cx, turn);
        self.begin_recoveries(cx, turn);
        self.begin_migrations(cx, turn);
    }

    /// Handles the result of a job of the apply thread.
    pub(crate) fn handle_store(&mut self, event: StoreEvent, cx: &Context, turn: &mut Turn) {
        match event {
            StoreEvent::Applied(groups) => {
                self.apply.finish_job();
                for applied in groups {
                    self.handle_applied(applied, cx, turn);
                }
            }
            StoreEvent::Persisted(indexes) => self.handle_persisted(&indexes, cx),
            StoreEvent::SnapshotChunk { transfer, chunk } => {
                self.handle_snapshot_read(transfer, chunk.map(|chunk| *chunk), cx, turn)
            }
            StoreEvent::SnapshotRows { replica, generation, accepted } => {
                self.handle_snapshot_rows(replica, generation, accepted, cx, turn);
            }
            StoreEvent::SnapshotInstalled { replica, generation, state } => {
                self.handle_snapshot_installed(replica, generation, state, turn);
            }
            StoreEvent::Recovered { replica, state } => {
                self.handle_recovered(replica, state, cx, turn)
            }
            StoreEvent::Scrubbed { replica, index, step } => {
                self.handle_scrubbed(replica, index, step, cx, turn)
            }
            StoreEvent::ExpiredFound { replica, found } => {
                self.handle_expired_found(replica, found, cx, turn)
            }
            StoreEvent::Viewed { part, shards, view } => {
                self.scans.handle_viewed(part, shards, &view)
            }
            StoreEvent::SweepUnfinished => {
                self.is_sweep_due = true;
                self.checkpoints.note_swept();
            }
            StoreEvent::PageViewed { to, read } => {
                turn.effects.scans.push(RangeJob::Page(to, read))
            }
            StoreEvent::PartRead { to, reply } => turn.answer(to, reply),
            StoreEvent::Damaged { replica, detail } => {
                self.handle_damaged_rows(replica, &detail, cx, turn)
            }
            StoreEvent::Advice(advice) => self.checkpoints.advice = advice,
            StoreEvent::TableDamaged => self.disk.has_damaged_table = true,
            StoreEvent::Failed { detail, disk_full: true } => {
                let advice = "free some space and start again; no acknowledged write is lost";
                turn.effects.fatal =
                    Some(format!("the store has no space on its disk ({detail}): {advice}"));
            }
            StoreEvent::Failed { detail, disk_full: false } => {
                let advice = "start the node again: it then verifies the store, and replaces \
                              damaged data from its log or from other nodes";
                turn.effects.fatal = Some(format!("the store failed: {detail}; {advice}"));
            }
        }
    }

    /// Whether the disk has no space for writes.
    pub(crate) fn has_full_disk(&self) -> bool {
        self.disk.is_log_full || self.disk.is_low
    }

    pub(crate) fn has_damaged_table(&self) -> bool {
        self.disk.has_damaged_table
    }

    pub(crate) fn handle_log_disk_full(&mut self, turn: &mut Turn) {
        self.disk.is_log_full = true;
        turn.notify(Notice::error(
            "the disk is full: free some space, because writes wait until then",
        ));
    }

    pub(crate) fn handle_disk_room(&mut self, is_low: bool, turn: &mut Turn) {
        self.disk.is_low = is_low;
        let notice = if is_low {
            Notice::error(
                "the disk is almost full: puts and increments are refused with status 507 until \
                 there is space; deletes still work",
            )
        } else {
            Notice::info("the disk has space again: puts are accepted")
        };
        turn.notify(notice);
    }

    /// The number of the oldest log job that is not synced.
    pub(crate) fn oldest_log_job(&self) -> Option<u64> {
        self.log.oldest_job()
    }

    pub(crate) fn oldest_apply_job(&self) -> Option<u64> {
        self.apply.oldest_job()
    }

    pub(crate) fn save_identity(&mut self, identity: Bytes) {
        self.log.push(LogRecord::Identity(identity));
    }

    pub(crate) fn handle_read_confirm(
        &self,
        from: NodeId,
        question: &ReadConfirm,
        turn: &mut Turn,
    ) {
        let answer = question.answer(|group, term| {
            self.replicas.get(&group).and_then(|replica| replica.voter_term()) == Some(term)
        });
        turn.send(from, PeerMessage::ReadConfirmed(answer));
    }

    pub(crate) fn handle_read_confirmed(&mut self, from: NodeId, answer: &ReadConfirmed) {
        self.reads.handle_confirmed(from, answer);
    }

    pub(crate) fn serve_scan(&mut self, part: ScanPartRequest, cx: &Context, turn: &mut Turn) {
        self.scans.begin(part, &mut self.replicas, &mut self.reads, cx, turn);
    }

    pub(crate) fn handle_scanned(
        &mut self,
        part: u64,
        scanned: Scanned,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Err((failure, Some(damaged))) = &scanned {
            self.handle_damaged_rows(*damaged, &failure.detail, cx, turn);
        }
        self.scans.finish(part, scanned, turn);
    }

    /// Whether the addressed replica is here. Creates it if the control state lists it, and
    /// notifies the sender if it was removed.
    fn ensure_replica(
        &mut self,
        key: ReplicaKey,
        from: NodeId,
        cx: &Context,
        turn: &mut Turn,
    ) -> bool {
        if self.replicas.has(key) {
            return true;
        }
        let is_stopped = self.damaged.contains(key) && !self.tombstones.contains(&key);
        if is_stopped || self.recoveries.is_source(key) {
            return false;
        }
        match self.placement_status(key, cx) {
            PlacementStatus::Removed => {
                turn.send(from, PeerMessage::Gone { group: key.group, replica: key.replica });
                false
            }
            // A recovery creates it from the data on this node, not from messages.
            PlacementStatus::Desired(_) if cx.control.is_to_be_recovered(key) => false,
            PlacementStatus::Desired(_)
                if !self.replicas.contains_key(&key.group) && self.is_desired_here(key, cx) =>
            {
                if self.may_hide_replicas {
                    // The sender repeats its message until this node has the latest control state.
                    return false;
                }
                self.create_replica(key, cx, turn);
                true
            }
            PlacementStatus::Unknown => {
                turn.send(from, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan: None });
                false
            }
            _ => false,
        }
    }

    /// Creates an empty replica. It waits for its first snapshot, unless it is one of the first of
    /// a new shard.
    fn create_replica(&mut self, key: ReplicaKey, cx: &Context, turn: &mut Turn) {
        let state = match cx.control.layout.founders_with(key) {
            Some(founders) => ReplicaState {
                applied: GENESIS_START,
                ownership: Ownership::of_new_shard(),
                ..ReplicaState::new(founders.clone())
            },
            None => ReplicaState::new(Membership::default()),
        };
        self.log.push(boot::created(key, &state));
        let config = GroupConfig { replica: key.replica, ..cx.config.group.clone() };
        let restored = Restored {
            hard_state: Default::default(),
            membership: state.membership.clone(),
            applied: state.applied.0,
            start: state.applied,
            entries: Vec::new(),
        };
        let group =
            Group::new(config, restored, self.rng.fork()).expect("an empty replica is consistent");
        let mut replica = Replica::new(key, group, cx.now.instant);
        replica.synced_wait = self.log.next_job();
        replica.load(&state, cx.now.instant);
        let is_preferred = cx.control.groups[&key.group].preferred_leader == Some(cx.me);
        if replica.is_initialized() && is_preferred {
            replica.campaign_at = Some(cx.now.instant + FOUNDING_TIME);
        }
        self.replicas.insert(replica);
        turn.effects.store.push(StoreJob::Create { replica: key, state: Box::new(state) });
    }

    /// Whether a replica with this id may exist on this node.
    fn placement_status(&self, key: ReplicaKey, cx: &Context) -> PlacementStatus {
        if self.tombstones.contains(&key) {
            PlacementStatus::Removed
        } else {
            cx.control.placement_status(key)
        }
    }

    fn is_desired_here(&self, key: ReplicaKey, cx: &Context) -> bool {
        cx.control.replicas_on(cx.me).any(|(desired, placement_status)| {
            desired == key && matches!(placement_status, PlacementStatus::Desired(_))
        })
    }

    /// Proposes a command to the control group, if this node leads it.
    pub(crate) fn propose_control(
        &mut self,
        command: &ControlCommand,
        turn: &mut Turn,
    ) -> Option<(LogIndex, Term)> {
        let replica =
            self.replicas.get_mut(&GroupId::CONTROL).filter(|replica| replica.is_leader())?;
        let (term, index) = replica.group.propose(command.encode()).ok()?;
        turn.stats.proposals += 1;
        self.dirty.insert(GroupId::CONTROL);
        Some((index, term))
    }

    /// The control state has changed.
    pub(crate) fn handle_control(&mut self, cx: &Context, turn: &mut Turn) {
        self.retire_replaced(cx, turn);
        self.delete_retired_rows(cx, turn);
        // A removed learner does not notice that messages stop. It would stay, and send requests to
        // the last leader.
        let removed: Vec<ReplicaKey> = self
            .replicas
            .values()
            .map(|replica| replica.key)
            .filter(|key| cx.control.placement_status(*key) == PlacementStatus::Removed)
            .collect();
        for key in removed {
            self.remove_replica(key, cx, turn);
        }
    }

    /// The link to another node was full or down, so the append is lost.
    pub(crate) fn handle_append_unsent(&mut self, group: GroupId, to: ReplicaId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.group.report_unreachable(to);
        }
    }

    /// Another node does not have a replica any more, or reports that one of this node was removed.
    /// Only the control group decides that.
    pub(crate) fn handle_gone(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(here) = self.replicas.get_mut(&group) else { return };
        here.group.report_unreachable(replica);
        let key = here.key;
        if key.replica == replica && cx.control.placement_status(key) == PlacementStatus::Removed {
            self.remove_replica(key, cx, turn);
        }
    }

    /// Asks the control group about replicas that have no leader, or that are not in their own
    /// configuration.
    fn ask_about_orphans(&mut self, cx: &Context, turn: &mut Turn) {
        // A replica that has applied its own removal never campaigns, so it never loses its last
        // leader.
        let is_leaderless = |replica: &Replica| {
            let Some(since) = replica.leaderless_since else { return false };
            let asked = replica.asked_if_removed.unwrap_or(since);
            cx.now.instant.saturating_since(since.max(asked)) > ORPHAN_AFTER
        };
        let orphans =
            self.replicas.values().filter(|replica| replica.has_left() || is_leaderless(replica));
        let orphans: Vec<ReplicaKey> = orphans.map(|replica| replica.key).collect();
        let asked = cx.control.planners();
        for key in orphans {
            if cx.control.placement_status(key) == PlacementStatus::Removed {
                self.remove_replica(key, cx, turn);
                continue;
            }
            if let Some(replica) = self.replicas.get_mut(&key.group) {
                replica.asked_if_removed = Some(cx.now.instant);
            }
            for node in &asked {
                if *node != cx.me && cx.peers.is_linked(*node) {
                    let orphan = Some((key.group, key.replica));
                    turn.send(*node, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan });
                }
            }
        }
    }

    /// Removes a replica that is neither in its own applied configuration nor desired by the
    /// control group.
    fn leave_if_removed(&mut self, group: GroupId, cx: &Context, turn: &mut Turn) {
        let Some(replica) = self.replicas.get(&group) else { return };
        if replica.has_left()
            && cx.control.placement_status(replica.key) == PlacementStatus::Removed
        {
            self.remove_replica(replica.key, cx, turn);
        }
    }

    /// Removes a replica that its group runs without.
    fn remove_replica(&mut self, key: ReplicaKey, cx: &Context, turn: &mut Turn) {
        planted_bug!(cx, RemovedReplicaStays, return);
        turn.notify(Notice::info(format!("{key} was removed from this node")).of_replica(key));
        self.retire(key, turn);
    }

    /// Drops a replica from memory and answers its clients, or passes them on.
    fn dismiss(&mut self, key: ReplicaKey, turn: &mut Turn) {
        if !self.replicas.has(key) {
            return;
        }
        self.drop_transfers_of(key.group, turn);
        self.watches.wake_shard(key.group, &self.replicas);
        self.reads.route_all(key.group, &mut self.replicas, &mut self.scans, turn);
        let Some(mut replica) = self.replicas.remove(&key.group) else { return };
        self.apply.drop_replica(key);
        self.scrubs.drop_replica(key);
        for (_, bytes) in replica.applying {
            self.apply.release(bytes);
        }
        for waiting in replica.lock_queue.take() {
            waiting.route(key.group, turn);
        }
        replica.clients.dismiss(key.group, turn);
    }
}
