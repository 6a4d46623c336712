//! The replicas on this node.
//!
//! [`Shards`] has a module for each of its jobs:
//!
//! | Module | Content |
//! |---|---|
//! | `replica` | one member of a Raft group, and the clients that wait for it |
//! | `start`, `lifecycle` | create the replicas from log and store; add and remove them later |
//! | `requests` | reads, writes, locks and expiry |
//! | `replication` | the path of an entry: to the log, to the followers and to the store |
//! | `budget` | keeps entries and waiting requests within their shares of the memory |
//! | `leadership` | elections, and the desired members and leader of each group |
//! | `snapshot` | snapshots for replicas that lack purged entries |
//! | `migration` | splits and merges |
//! | `watch` | recent changes, and the requests that read them |
//! | `repair` | finds and replaces damaged replicas |
//! | `readiness` | whether the replicas have caught up after a start |
//! | `report`, `stats` | the replicas as other nodes, the status and the metrics see them |

mod budget;
mod executor;
mod group_set;
pub(crate) mod group_view;
mod leadership;
mod lifecycle;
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

use crate::control::ControlCommand;
use crate::protocol::message::PeerMessage;
use crate::state_machine::Scanned;
use crate::turn::effect::{RangeJob, StoreJob};
use crate::turn::event::StoreEvent;
use crate::turn::{Context, ScanPartRequest, Turn};
use budget::Usage;
use bytes::Bytes;
use flotilla_consensus::{ReadConfirm, ReadConfirmed};
use flotilla_storage::log::LogRecord;
use flotilla_types::{GroupId, Instant, LogIndex, NodeId, ReplicaId, ReplicaKey, Rng, Term};
use group_set::GroupSet;
use migration::Migrator;
use readiness::Readiness;
use repair::damage::Damaged;
use repair::recovery::Recoveries;
use repair::scrub::Scrubs;
use replica::table::Replicas;
use replication::apply_queue::ApplyQueue;
use replication::checkpoints::Checkpoints;
use replication::disk::Disk;
use replication::fast_followers::FastFollowers;
use replication::log_queue::LogQueue;
use replication::write_batch::WriteBatch;
use requests::cursors::Cursors;
use requests::reads::Reads;
use requests::scan::ScanParts;
use snapshot::sender::Transfers;
use std::collections::{BTreeMap, BTreeSet};
use watch::Watches;

/// The replicas on this node, and their work for the log and apply threads.
pub(crate) struct Shards {
    replicas: Replicas,
    /// Replicas that were removed from this node and never run here again.
    tombstones: BTreeSet<ReplicaKey>,
    /// Damage may have hidden replicas that were here and voted. No replica is created until the
    /// current control state shows them.
    may_hide_replicas: bool,
    /// Groups that may have something to propose or to send.
    dirty: GroupSet,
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
    usage: Usage,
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
        // Groups take turns, because the first one to propose may use up the room for entries.
        let start = GroupId(self.write_batch.next_group);
        let Some(group) = self.dirty.take_next(start) else { return false };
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
        self.refuse_surplus(cx, turn);
        self.transfers.read_next_chunk(cx, turn);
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
        self.ticks += missed + 1;
        self.release_writes();
        self.count_usage(cx);
        self.wait_for_slow_voters(cx);
        self.use_room(cx, turn);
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
        requests::transactions::drive_transactions(&mut self.replicas, cx, turn);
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
                self.begin_checkpoint_if_full(cx, turn);
                self.use_room(cx, turn);
            }
            StoreEvent::Persisted(indexes) => {
                self.handle_persisted(&indexes, cx);
                self.begin_checkpoint_if_full(cx, turn);
                self.use_room(cx, turn);
            }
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
            StoreEvent::ViewReady(read) => turn.effects.scans.push(RangeJob::View(read)),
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

    /// The link to another node was full or down, so the append is lost.
    pub(crate) fn handle_append_unsent(&mut self, group: GroupId, to: ReplicaId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.group.report_unreachable(to);
        }
    }
}
