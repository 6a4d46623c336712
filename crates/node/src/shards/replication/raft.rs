//! Passes what Raft has ready to the log, to other nodes and to the apply thread, and their results
//! back to Raft.
//!
//! All groups' records of one turn go into one log job. Messages that acknowledge or vote wait
//! until it is synced. A `Ready` with nothing to write is sent at once, unless an earlier one of
//! its group is still being written.

use super::log_queue::Held;
use crate::shards::Shards;
use crate::shards::budget::entries::{self, Content, WaitingAppend};
use crate::shards::replica::Replica;
use crate::shards::replica::leader::Heard;
use crate::shards::replica::waiting::Wake;
use crate::shards::snapshot::receiver::{Install, Received};
use crate::turn::effect::{Notice, NoticeKind};
use crate::turn::{Context, ControlApplied, FollowUp, Turn};
use flotilla_consensus::{Message, MessageKind, Ready, StepError};
use flotilla_protocol::message::PeerMessage;
use flotilla_storage::log::{InstallPhase, LogRecord};
use flotilla_types::failure_detection::TICK;
use flotilla_types::{GroupId, NodeId, ReplicaKey, planted_bug};

impl Shards {
    /// Takes everything that a group has ready.
    pub(in crate::shards) fn take_readies(
        &mut self,
        group: GroupId,
        cx: &Context,
        turn: &mut Turn,
    ) {
        while let Some(replica) = self.replicas.get_mut(&group)
            && !replica.receiver.is_installing()
            && let Some(ready) = replica.group.take_ready()
        {
            self.take_ready(group, ready, cx, turn);
        }
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        for first in replica.group.take_wanted() {
            self.log_reads.want(group, first);
        }
        for follower in replica.group.snapshots_needed() {
            self.transfers.begin(group, follower, &self.replicas, cx, turn);
        }
    }

    fn take_ready(&mut self, group: GroupId, mut ready: Ready, cx: &Context, turn: &mut Turn) {
        self.send_raft(group, std::mem::take(&mut ready.send_now), cx, turn);
        planted_bug!(cx, LoneVoterSendsBeforeSync, {
            self.send_raft(group, std::mem::take(&mut ready.send_when_persisted), cx, turn)
        });
        planted_bug!(cx, VoteNotPersisted, ready.hard_state.take_if(|_| ready.snapshot.is_none()));
        let committed = std::mem::take(&mut ready.committed);
        self.queue_apply(group, committed, cx, turn);
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let key = replica.key();
        assert!(
            !replica.receiver.is_installing(),
            "{key} took a `Ready` while it installs a snapshot"
        );
        if let Some(snapshot) = &ready.snapshot {
            // The store must apply earlier entries before it switches to the snapshot.
            self.apply.release_all();
            let index = snapshot.index;
            let number = ready.number;
            let Some(record) = replica.receiver.begin_install(ready) else {
                turn.effects.fatal =
                    Some(format!("{key} got a snapshot at {index} without its rows"));
                return;
            };
            self.log.push(LogRecord::Installing { replica: key, snapshot: record });
            let held = Held {
                replica: key,
                number,
                messages: Vec::new(),
                install: Some(InstallPhase::Installing),
            };
            self.log.hold(replica, true, held);
            return;
        }
        self.persist_ready(group, ready, cx, turn);
    }

    /// Writes the records of a `Ready`, and holds its acknowledgements and votes back until they
    /// are on disk.
    fn persist_ready(&mut self, group: GroupId, ready: Ready, cx: &Context, turn: &mut Turn) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let key = replica.key();
        let number = ready.number;
        let messages = ready.send_when_persisted;
        if !ready.needs_log && self.log.is_synced(replica) {
            replica.group.on_persisted(number);
            return self.send_raft(group, messages, cx, turn);
        }
        if ready.needs_log {
            if let Some(hard_state) = ready.hard_state {
                self.log.push(LogRecord::HardState { replica: key, hard_state });
            }
            if !ready.entries.is_empty() {
                self.log.push(LogRecord::Entries { replica: key, entries: ready.entries });
            }
            self.log.require_sync();
        }
        let held = Held { replica: key, number, messages, install: None };
        self.log.hold(replica, ready.needs_log, held);
    }

    pub(crate) fn handle_log_synced(&mut self, job: u64, cx: &Context, turn: &mut Turn) {
        self.store.disk.note_log_synced();
        if !self.write_batch.is_awaited() {
            self.write_batch.release(&mut self.replicas);
        }
        for Held { replica: key, number, messages, install } in self.log.handle_synced(job) {
            let Some(replica) = self.replicas.find_mut(key) else {
                continue;
            };
            match install {
                None => {
                    replica.group.on_persisted(number);
                    if replica.has_work() {
                        self.replicas.mark_dirty(key.group);
                    }
                    self.send_raft(key.group, messages, cx, turn);
                }
                Some(InstallPhase::Installing) => {
                    replica.receiver.switch_store(turn);
                    self.replicas.mark_dirty(key.group);
                }
                Some(InstallPhase::Installed) => {
                    self.replicas.mark_dirty(key.group);
                    self.finish_install(key.group, cx, turn);
                }
            }
        }
        self.repairs.delete_retired_rows(&self.log, cx, turn);
        self.use_room(cx, turn);
    }

    pub(in crate::shards) fn send_raft(
        &mut self,
        group: GroupId,
        messages: Vec<Message>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        for message in messages {
            if message.is_snapshot() {
                self.transfers.attach(group, message, &mut self.replicas, cx, turn);
                continue;
            }
            let Some(replica) = self.replicas.get(&group) else { return };
            if let Some(node) = replica.node_of(message.to()) {
                turn.stats.raft_messages += 1;
                turn.send(node, PeerMessage::Raft { group, message });
            }
        }
    }

    pub(crate) fn handle_raft(
        &mut self,
        from: NodeId,
        group: GroupId,
        message: Message,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let key = ReplicaKey { group, replica: message.to() };
        if !self.ensure_replica(key, from, cx, turn) {
            return;
        }
        let admitted = match message.entry_count() {
            0 => Some(message),
            _ => self.admit_append(from, group, message, cx, turn),
        };
        if let Some(message) = admitted {
            self.step_raft(from, group, message, cx, turn);
        }
    }

    /// Returns `None` if the append has to wait for room.
    fn admit_append(
        &mut self,
        from: NodeId,
        group: GroupId,
        append: Message,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<Message> {
        // A duplicate needs no room, and dropping it would cause another one.
        if let Some((index, term)) = append.last_entry()
            && let Some(replica) = self.replicas.get(&group)
            && replica.group.term_at(index) == Some(term)
        {
            return Some(append);
        }
        let bytes = entries::bytes_of(&append);
        let queued = self.queued_bytes();
        if !self.budget.admit_append(group, bytes, &self.replicas, queued, &self.store, cx) {
            self.budget.hold_append(from, group, append, cx, turn);
            return None;
        }
        self.note_accepted(bytes);
        Some(append)
    }

    /// The log must sync the entries of another leader, so waiting writes can share that sync.
    #[inline]
    fn note_accepted(&mut self, bytes: usize) {
        self.log.note_accepted(bytes);
        if !self.log.has_unsynced_proposals() {
            self.write_batch.release(&mut self.replicas);
        }
    }

    /// Continues the work that waited for room. Call this when entries were synced, applied or
    /// purged, and when merges have paid for more.
    pub(in crate::shards) fn use_room(&mut self, cx: &Context, turn: &mut Turn) {
        if self.budget.has_held_writes() && self.has_room(cx) {
            self.budget.note_released_writes();
            self.write_batch.release(&mut self.replicas);
        }
        // More would only be dropped again.
        let mut requested_bytes = self.log.pending_bytes();
        while self.budget.has_waiting_appends()
            && requested_bytes <= cx.config.memory.unsynced_bytes
        {
            let queued = self.queued_bytes();
            let next = self.budget.take_append(&self.replicas, queued, &self.store, cx);
            let Some(WaitingAppend { from, group, bytes, content }) = next else { return };
            // An old append must not make the replica follow a former leader again.
            if self.replicas.get(&group).and_then(Replica::leader_node) != Some(from) {
                continue;
            }
            requested_bytes += bytes;
            match content {
                Content::Kept(append) => {
                    self.budget.count_append(group, bytes, &self.replicas, &self.store, cx);
                    self.note_accepted(bytes);
                    self.step_raft(from, group, *append, cx, turn);
                }
                Content::Dropped(reminders) => {
                    for reminder in *reminders {
                        self.handle_raft(from, group, reminder, cx, turn);
                    }
                }
            }
        }
    }

    fn step_raft(
        &mut self,
        from: NodeId,
        group: GroupId,
        message: Message,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let key = ReplicaKey { group, replica: message.to() };
        let Some(replica) = self.replicas.find_mut(key) else { return };
        // The sender may be the leader that this replica could not find.
        if replica.note_sender(message.from(), from) {
            self.replicas.mark_dirty(group);
        }
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        if message.is_snapshot() {
            return; // Valid only with its last chunk of rows.
        }
        if message.kind() == MessageKind::PreVote {
            // At a distance, replicas let a rival go first. This one would not even get the answer.
            if cx.peers.latency_max() >= TICK && !cx.is_reachable(from) {
                return;
            }
            replica.forget_dead_leader(cx);
            // It has stepped down. A node with slow turns would notice that late.
            if replica.leader_node() == Some(from) && message.term() > replica.group.term() {
                replica.group.forget_leader();
            }
        }
        let sender = message.from();
        let term = message.term();
        let commit = replica.group.commit();
        let is_ack = message.kind() == MessageKind::AppendAnswer;
        let sent_after = cx.peers.sent_after(from);
        if let Err(error) = replica.group.step(message) {
            return self.handle_step_error(key, from, &error, cx, turn);
        }
        replica.update_role(cx);
        // A voter that already takes part in a later election does not confirm this leader.
        if let Some(leader) = &mut replica.leader
            && term == replica.group.term()
        {
            leader.heard.insert(sender, Heard { at: cx.now.instant, sent_after });
        }
        if is_ack
            && replica.group.progress(sender).is_some_and(|progress| progress.matched > commit)
        {
            self.fast_followers.note_needed_ack(from);
        }
        if replica.has_work() {
            self.replicas.mark_dirty(group);
        }
    }

    /// Starts or ends the leader's work on this node if the group's leader has changed.
    pub(in crate::shards) fn handle_leader_change(
        &mut self,
        group: GroupId,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let me = cx.me;
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        replica.update_role(cx);
        let leader = if replica.is_leader() { Some(me) } else { replica.leader_node() };
        let before = replica.election.leader();
        let has_begun = replica.election.observe(leader, replica.group.role(), cx.now.instant);
        turn.stats.elections_begun += u64::from(has_begun);
        if leader == before {
            return;
        }
        turn.stats.leader_changes += u64::from(leader.is_some());
        let term = replica.group.term();
        let line = match leader {
            Some(node) => format!("{} leads {group} in {term}", cx.control.name_of(node)),
            None => format!("{group} has no leader in {term}"),
        };
        turn.notify(Notice::debug(line).of_replica(replica.key()));
        if let Some(elected) = &mut replica.leader {
            // The heartbeats of all groups go out in the same tick, which saves frames and
            // wake-ups.
            elected.ticks_to_skip = self.ticks.until_heartbeat(cx);
            // Clients wait for the entries that it has gathered as a follower.
            self.apply.release_all();
            turn.stats.elections_won += 1;
        } else if before == Some(me) {
            replica.wake(Wake::LeadershipLost, &mut self.scans, cx, turn);
            self.reads.route_all(group, &mut self.replicas, &mut self.scans, turn);
            self.transfers.drop_of(group, &mut self.replicas, turn);
            self.watches.wake_shard(group, &self.replicas);
        }
        if leader.is_some() {
            turn.follow_ups.push(FollowUp::LeaderFound(group));
        }
    }

    /// The store has handled a chunk of a snapshot. After the last one, Raft gets the snapshot.
    pub(in crate::shards) fn handle_snapshot_rows(
        &mut self,
        key: ReplicaKey,
        generation: u32,
        accepted: bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(replica) = self.replicas.find_mut(key) else { return };
        let now = cx.now.instant;
        let received =
            replica.receiver.handle_stored(generation, accepted, &mut self.transfers, now, turn);
        let Some(Received { from, message, taken }) = received else { return };
        if let Some(message) = message {
            let stepped = replica.group.step(*message);
            replica.update_role(cx);
            match stepped {
                Ok(()) => self.take_readies(key.group, cx, turn),
                Err(error) => self.handle_step_error(key, from, &error, cx, turn),
            }
        }
        self.replicas.mark_dirty(key.group);
        // Raft does not need it if the replica has caught up meanwhile.
        if let Some(replica) = self.replicas.get_mut(&key.group) {
            replica.receiver.abort(turn);
        }
        turn.send(from, taken);
    }

    /// The log has recorded that the store has the snapshot, so the replica can acknowledge it.
    fn finish_install(&mut self, group: GroupId, cx: &Context, turn: &mut Turn) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let Some(Install { state, ready, .. }) = replica.finish_install(cx.now.instant) else {
            return;
        };
        turn.stats.snapshots_installed += 1;
        self.send_raft(group, ready.send_when_persisted, cx, turn);
        if group == GroupId::CONTROL && state.control.is_some() {
            let applied = ControlApplied { state: state.control, ..ControlApplied::default() };
            turn.follow_ups.push(FollowUp::ControlApplied(applied));
        }
        if let Some(replica) = self.replicas.get_mut(&group) {
            let (index, term) = state.applied;
            replica.clients.settle_superseded((term, index.next()), true, turn);
            replica.run_reads(&mut self.scans, cx, turn);
        }
    }

    /// A replica did not accept a message.
    pub(in crate::shards) fn handle_step_error(
        &mut self,
        key: ReplicaKey,
        from: NodeId,
        error: &StepError,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let StepError::Diverged(index) = error {
            let line = format!(
                "{key} has committed another entry at {index} than its leader, and is replaced: \
                 acknowledged writes may be lost, for example because a disk was restored"
            );
            turn.notify(Notice::error(line).of_kind(NoticeKind::Diverged).of_replica(key));
            self.retire_damaged(key, turn);
        } else if let StepError::CommitPastEnd { .. } = error {
            // It must not vote with an incomplete log.
            let line =
                format!("{key} has lost entries that it acknowledged, and is replaced: {error}");
            turn.notify(Notice::error(line).of_kind(NoticeKind::LostEntries).of_replica(key));
            self.retire_damaged(key, turn);
        } else {
            let line = format!("{key} refused a message: {error}");
            turn.notify(Notice::debug(line).of_replica(key).of_peer(cx.control.name_of(from)));
        }
    }
}
