//! Passes messages of other nodes, and results of the threads, to the part that handles them.

use super::Shards;
use crate::shards::budget::{needed, purge};
use crate::shards::databases::room::DiskUse;
use crate::shards::leadership::election;
use crate::shards::repair::scrub::{ScrubAnswer, StepResult};
use crate::shards::repair::{divergence, scrub, unsure};
use crate::shards::requests::{expiry, lag};
use crate::shards::search;
use crate::shards::snapshot::admission::Admission;
use crate::shards::snapshot::receiver::{self, Chunk};
use crate::shards::snapshot::sender::ChunkAck;
use crate::turn::effect::{RangeJob, ReplyTo};
use crate::turn::event::StoreEvent;
use crate::turn::{Context, Turn};
use flotilla_consensus::{ReadConfirm, ReadConfirmed, Standing};
use flotilla_protocol::databases::{Allowances, WaitCause};
use flotilla_protocol::message::{LeaderCommits, PeerMessage, StandingQuestion};
use flotilla_protocol::request::Reply;
use flotilla_protocol::search::HoldId;
use flotilla_state_machine::{ExpiredKeys, Scanned};
use flotilla_types::{Entry, GroupId, IdMap, LogIndex, NodeId, ReplicaId, ReplicaKey, Space, Term};

impl Shards {
    /// Handles the result of a job of the apply thread.
    pub(crate) fn handle_store(&mut self, event: StoreEvent, cx: &Context, turn: &mut Turn) {
        match event {
            StoreEvent::Applied(groups) => {
                self.apply.finish_job();
                for applied in groups {
                    self.handle_applied(applied, cx, turn);
                }
                self.store.checkpoints.begin_if_full(&self.store.disk, cx, turn);
                self.use_room(cx, turn);
            }
            StoreEvent::Persisted(indexes) => {
                self.handle_persisted(&indexes, cx);
                self.store.checkpoints.begin_if_full(&self.store.disk, cx, turn);
                self.use_room(cx, turn);
            }
            StoreEvent::SnapshotChunk { transfer, chunk } => self.transfers.handle_read(
                transfer,
                chunk.map(|chunk| *chunk),
                &mut self.replicas,
                cx,
                turn,
            ),
            StoreEvent::SpaceMeasured { replica, space, old_rows } => {
                self.admission().handle_space_measured(replica, space, old_rows, cx, turn);
            }
            StoreEvent::SnapshotRows { replica, generation, accepted, is_disk_full } => {
                if is_disk_full {
                    self.copies.note_failure(replica.group, cx.now.instant);
                }
                self.handle_snapshot_rows(replica, generation, accepted, cx, turn);
            }
            StoreEvent::SnapshotInstalled { replica, generation, state } => {
                receiver::handle_switched(
                    replica,
                    generation,
                    state,
                    &mut self.replicas,
                    &mut self.log,
                    turn,
                );
            }
            StoreEvent::Recovered { replica, state } => {
                self.handle_recovered(replica, state, cx, turn)
            }
            StoreEvent::Scrubbed { replica, index, step } => {
                let result = StepResult { replica, index, step };
                let diverged = self.scrubs.handle_step(
                    result,
                    &mut self.replicas,
                    &mut self.repairs,
                    cx,
                    turn,
                );
                if let Some(diverged) = diverged {
                    self.replace_diverged(diverged, turn);
                }
            }
            StoreEvent::ExpiredFound { replica, found } => {
                self.handle_expired_found(replica, found, cx, turn)
            }
            StoreEvent::Viewed { part, shards, view } => {
                self.scans.handle_viewed(part, shards, &view)
            }
            StoreEvent::ShardViewed { to: ReplyTo::Task { task, .. }, view, .. } => {
                self.indexing.handle_view(task, *view, cx, turn)
            }
            StoreEvent::ShardViewed { to, database, view, until } => {
                search::handle_viewed(to, database, *view, until, &mut self.replicas, turn)
            }
            StoreEvent::SearchRowsRead(rows) => turn.stats.search_rows_read += rows,
            StoreEvent::InvalidIndex { replica, number } => {
                if let Some(replica) = self.replicas.find_mut(replica) {
                    replica.rebuild_index(number, cx, turn);
                }
            }
            StoreEvent::SweepUnfinished => self.store.note_unfinished_sweep(),
            StoreEvent::ViewReady(read) => turn.effects.scans.push(RangeJob::View(read)),
            StoreEvent::PageViewed { to, read } => {
                turn.effects.scans.push(RangeJob::Page(to, read))
            }
            StoreEvent::PartRead { to, reply } => turn.answer(to, reply),
            StoreEvent::Damaged { replica, detail } => {
                self.repairs.handle_damaged_rows(replica, &detail, &mut self.replicas, cx, turn)
            }
            StoreEvent::CheckpointBegun => self.store.checkpoints.begin(cx.now.instant),
            StoreEvent::Advice(advice) => self.store.checkpoints.handle_advice(advice),
            StoreEvent::Merged(payments) => {
                self.budget.merges.handle_payments(payments, cx);
                self.use_room(cx, turn);
            }
            StoreEvent::TableDamaged => self.store.disk.note_damaged_table(),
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

    pub(crate) fn handle_standing_ask(
        &self,
        from: NodeId,
        question: StandingQuestion,
        turn: &mut Turn,
    ) {
        let key = ReplicaKey { group: question.group, replica: question.to };
        if !self.recoveries.is_source(key)
            && let Some(standing) = unsure::standing_of(key, &self.replicas, &self.repairs)
        {
            turn.send(from, PeerMessage::Standing(question, Box::new(standing)));
        }
    }

    pub(crate) fn handle_standing(&mut self, question: StandingQuestion, standing: Standing) {
        self.unsure.handle_answer(question, standing, &mut self.replicas);
    }

    pub(crate) fn handle_scanned(
        &mut self,
        part: u64,
        scanned: Scanned,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Err((failure, Some(damaged))) = &scanned {
            self.repairs.handle_damaged_rows(
                *damaged,
                &failure.detail,
                &mut self.replicas,
                cx,
                turn,
            );
        }
        self.scans.finish(part, scanned, turn);
    }

    pub(crate) fn handle_link_up(&mut self, peer: NodeId) {
        election::handle_link_up(peer, &mut self.replicas);
    }

    /// `refused`: the peer's process has ended.
    pub(crate) fn handle_link_down(
        &mut self,
        peer: NodeId,
        refused: bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.transfers.drop_to(peer, &mut self.replicas, turn);
        self.scans.drop_for(peer);
        self.fast_followers.send_deferred(&mut self.replicas);
        election::handle_link_down(peer, refused, &mut self.replicas, cx, turn);
    }

    /// The link to another node was full or down, so the append is lost.
    pub(crate) fn handle_append_unsent(&mut self, group: GroupId, to: ReplicaId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.group.report_unreachable(to);
        }
    }

    pub(crate) fn handle_needed_entries(&mut self, groups: Vec<(GroupId, LogIndex)>, cx: &Context) {
        needed::handle_announcement(groups, &mut self.replicas, cx);
    }

    pub(crate) fn handle_log_read(
        &mut self,
        key: ReplicaKey,
        entries: Result<Vec<Entry>, String>,
        turn: &mut Turn,
    ) {
        self.log_reads.handle_read(key, entries, &mut self.replicas, &mut self.log, turn);
    }

    pub(crate) fn handle_log_disk_full(&mut self, turn: &mut Turn) {
        self.store.disk.handle_log_full(turn);
    }

    pub(crate) fn handle_disk_room(&mut self, is_low: bool, turn: &mut Turn) {
        self.store.disk.handle_room(is_low, turn);
        if is_low {
            for replica in self.replicas.values_mut().filter(|one| !one.receiver.is_installing()) {
                purge::purge(replica, replica.group.last_evicted(), &mut self.log);
            }
        }
    }

    pub(crate) fn note_free_bytes(&mut self, bytes: Option<u64>) {
        self.store.disk.note_free_bytes(bytes);
    }

    pub(crate) fn handle_disk_reserve(&mut self, is_spent: bool) {
        self.store.disk.handle_reserve(is_spent);
    }

    pub(crate) fn handle_disk_pace(&mut self, is_limit: bool) {
        self.write_batch.set_disk_is_limit(is_limit);
    }

    pub(crate) fn handle_snapshot_chunk(
        &mut self,
        node: NodeId,
        message: PeerMessage,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let PeerMessage::SnapshotChunk { group, from, to, transfer, number, bytes, finish, size } =
            message
        else {
            return;
        };
        let key = ReplicaKey { group, replica: to };
        let chunk = Chunk { from: node, transfer, number, bytes, finish };
        if !self.ensure_replica(key, node, cx, turn) {
            return chunk.refuse(group, turn);
        }
        self.admission().handle_chunk(key, from, chunk, size, cx, turn);
    }

    fn admission(&mut self) -> Admission<'_> {
        let Shards { copies, replicas, repairs, store, .. } = self;
        Admission { copies, replicas, repairs, store }
    }

    pub(crate) fn handle_snapshot_taken(
        &mut self,
        from: NodeId,
        transfer: u64,
        number: u32,
        accepted: bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let ack = ChunkAck { from, transfer, number, accepted };
        self.transfers.handle_taken(ack, &mut self.replicas, cx, turn);
    }

    pub(crate) fn has_migration_task(&self, task: u64) -> bool {
        self.migrations.has_task(task)
    }

    pub(crate) fn handle_migration_reply(
        &mut self,
        task: u64,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Shards { migrations, replicas, transfers, .. } = self;
        migrations.handle_reply(task, reply, replicas, transfers, cx, turn);
    }

    pub(crate) fn leave_hold(&mut self, group: GroupId, id: HoldId, cx: &Context, turn: &mut Turn) {
        search::leave_hold(group, id, &mut self.replicas, &mut self.scans, cx, turn);
    }

    pub(crate) fn has_index_task(&self, task: u64) -> bool {
        self.indexing.has_task(task)
    }

    pub(crate) fn handle_index_reply(
        &mut self,
        task: u64,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Shards { indexing, replicas, scans, store, .. } = self;
        if let Some(ended) = indexing.handle_reply(task, reply, replicas, cx, turn) {
            indexing.end_step(ended, replicas, scans, store, cx, turn);
        }
    }

    pub(crate) fn has_database_task(&self, task: u64) -> bool {
        self.databases.has_task(task)
    }

    pub(crate) fn handle_database_reply(
        &mut self,
        task: u64,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Shards { databases, replicas, scans, store, .. } = self;
        if let Some(group) = databases.handle_reply(task, reply, replicas, cx, turn) {
            databases.enforce_limits(group, replicas, scans, store, cx, turn);
        }
    }

    pub(crate) fn note_disk_use(&mut self, disk: Option<DiskUse>) {
        self.databases.note_disk_use(disk);
    }

    pub(crate) fn handle_allowances(&mut self, allowances: Allowances, cx: &Context) {
        self.databases.handle_allowances(allowances, cx);
    }

    pub(crate) fn note_waiting_writers(&mut self, cache: Space, cause: WaitCause, cx: &Context) {
        self.databases.note_waiting_writers(cache, cause, cx);
    }

    pub(crate) fn handle_digest(
        &mut self,
        group: GroupId,
        from: ReplicaId,
        index: LogIndex,
        hash: u64,
        turn: &mut Turn,
    ) {
        let diverged =
            divergence::handle_digest(group, from, index, hash, &mut self.replicas, turn);
        if let Some(diverged) = diverged {
            self.replace_diverged(diverged, turn);
        }
    }

    pub(crate) fn handle_scrub_answer(
        &mut self,
        group: GroupId,
        from: ReplicaId,
        mark: (LogIndex, Term),
        hash: Option<u64>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let answer = ScrubAnswer { from: ReplicaKey { group, replica: from }, mark, hash };
        if let Some(diverged) = scrub::handle_answer(answer, &mut self.replicas, cx, turn) {
            self.replace_diverged(diverged, turn);
        }
    }

    pub(crate) fn handle_commits(
        &mut self,
        from: NodeId,
        mut commits: LeaderCommits,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // The leader assumes that the receiver knows of no later term.
        commits.groups.retain(|commit| {
            self.replicas.get(&commit.group).is_some_and(|replica| !replica.group.is_asking())
        });
        lag::handle_commits(from, &commits, &mut self.replicas, cx, turn);
    }

    pub(super) fn handle_expired_found(
        &mut self,
        key: ReplicaKey,
        found: Result<ExpiredKeys, String>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Err(detail) = &found {
            self.repairs.handle_damaged_rows(key, detail, &mut self.replicas, cx, turn);
        }
        let room = self.room_for_expiry(cx);
        let Shards { replicas, scans, .. } = self;
        if let Some(bytes) = expiry::handle_found(key, found, replicas, scans, room, cx, turn) {
            self.budget.merges.charge_proposal(bytes, cx.now.instant);
            self.log.note_accepted(bytes);
        }
    }

    pub(super) fn handle_persisted(&mut self, indexes: &IdMap<ReplicaKey, LogIndex>, cx: &Context) {
        self.store.checkpoints.finish();
        self.first_growth.note_checkpoint(indexes);
        for replica in self.replicas.values_mut() {
            replica.note_checkpoint_for_searches();
        }
        let kept_bytes_max = self.store.disk.kept_bytes_max(cx);
        let kept_bytes = purge::purge_entries(
            indexes,
            kept_bytes_max,
            &mut self.replicas,
            &mut self.log,
            &self.transfers,
            cx,
        );
        self.store.checkpoints.note_kept(kept_bytes);
        self.budget.count(&self.replicas, cx);
    }
}
