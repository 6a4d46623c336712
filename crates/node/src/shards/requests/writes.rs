//! Writes: from the clients of a shard to an entry of its Raft log, and from the applied entry back
//! to them.

use crate::shards::Shards;
use crate::shards::repair::divergence;
use crate::shards::replica::waiting::Wake;
use crate::shards::replica::waiting::rewrites::rewrite_limit;
use crate::turn::{Context, ControlApplied, FollowUp, Turn};
use flotilla_consensus::{ENTRY_OVERHEAD, ProposeError};
use flotilla_state_machine::{GroupApplied, GroupApply};
use flotilla_types::{Entry, EntryKind, GroupId, MembershipChange};

impl Shards {
    /// Proposes the writes that wait in a shard, as one entry if the limits allow.
    pub(in crate::shards) fn propose_pending(
        &mut self,
        group: GroupId,
        cx: &Context,
        turn: &mut Turn,
    ) {
        while let Some(replica) = self.replicas.get_mut(&group)
            && replica.clients.has_pending()
        {
            if !replica.is_leader() {
                return replica.route_writes(turn);
            }
            // The group becomes dirty again when the change is applied.
            if replica.holds_writes_for_pair() {
                return;
            }
            // These writes then share a sync, and often an entry.
            if self.write_batch.holds_writes(&self.log) {
                return self.write_batch.defer(group);
            }
            if !self.budget.merges.admits_proposal() {
                replica.clients.clear_way_for_locks(cx.now.instant, turn);
            }
            let leader = &self.replicas[&group];
            let queued = self.queued_bytes();
            let room =
                self.budget.room_for_proposal(leader, &self.replicas, queued, &self.store, cx);
            let Some(bytes_max) = room else {
                self.budget.note_held_writes();
                return self.write_batch.defer(group);
            };
            if !self.propose_entry(group, bytes_max, cx, turn) {
                return;
            }
        }
    }

    /// Returns false if Raft refuses the entry.
    fn propose_entry(
        &mut self,
        group: GroupId,
        bytes_max: usize,
        cx: &Context,
        turn: &mut Turn,
    ) -> bool {
        let Some(replica) = self.replicas.get_mut(&group) else { return false };
        if replica.clients.refuse_abandoned(cx, turn) {
            // The room may depend on the first write.
            return true;
        }
        self.write_batch.mutations.set_format_level(cx.control.format_level);
        self.write_batch.mutations.set_rewrite_limit(rewrite_limit(cx));
        self.write_batch.mutations.set_limit_factor(replica.entry_limit_factor(cx));
        replica.group.set_limit_factor(replica.limit_factor(cx));
        let count = replica.clients.fill(&mut self.write_batch.mutations, bytes_max);
        let time = replica.time(cx);
        let entry = self.write_batch.mutations.finish(time);
        let bytes = entry.len() + ENTRY_OVERHEAD;
        let (term, index) = match replica.group.propose_to(entry, self.fast_followers.preferred()) {
            Ok(position) => position,
            // The group becomes dirty again when an entry is committed or the transfer ends.
            Err(ProposeError::Transferring | ProposeError::TooMuchUncommitted) => return false,
            Err(_) => {
                replica.route_writes(turn);
                return false;
            }
        };
        let requests = replica.clients.requests_among(count);
        // The next prepare of their keys must not wait for the commit of decisions.
        let writes = requests - replica.clients.decisions_among(count);
        replica.clients.note_proposed(count, index, term, time, bytes);
        self.budget.note_proposed(bytes);
        self.budget.merges.charge_proposal(bytes, cx.now.instant);
        self.log.note_proposal(bytes);
        self.write_batch.add(group, index, writes, bytes);
        self.fast_followers.note_writes(requests);
        turn.stats.proposals += 1;
        turn.stats.mutations += requests as u64;
        true
    }

    /// Passes committed entries to the apply thread, each membership change with the configuration
    /// that results.
    pub(in crate::shards) fn queue_apply(
        &mut self,
        group: GroupId,
        entries: Vec<Entry>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(last_index) = entries.last().map(|last| last.index) else { return };
        // The leader of a migration notes its clients when they arrive. Its own pages do not count.
        if group != GroupId::CONTROL && !self.migrations.is_active(group) {
            self.transfers.note_served(cx.now.instant);
        }
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let needs_answers = replica.clients.has_proposed() || group == GroupId::CONTROL;
        let mut memberships = Vec::new();
        let mut bytes = 0;
        for entry in &entries {
            bytes += entry.data.len() + ENTRY_OVERHEAD;
            if let Some(leader) = &mut replica.leader
                && leader.change_at == Some(entry.index)
            {
                leader.change_at = None;
            }
            if entry.kind == EntryKind::Membership {
                let change = MembershipChange::decode(entry.data.clone())
                    .expect("committed entries are our own encoding");
                memberships.push((entry.index, replica.group.apply_membership(&change)));
                replica.update_role(cx);
            }
        }
        replica.begin_apply(last_index, bytes);
        let is_awaited = needs_answers || !memberships.is_empty() || replica.is_leader();
        if !memberships.is_empty() {
            turn.follow_ups.push(FollowUp::ReportSoon);
        }
        let run = GroupApply { replica: replica.key(), entries, memberships, needs_answers };
        self.apply.push(run, bytes, is_awaited);
    }

    pub(in crate::shards) fn handle_applied(
        &mut self,
        mut applied: GroupApplied,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let key = applied.replica;
        let group = applied.replica.group;
        let Some(replica) = self.replicas.find_mut(key) else { return };
        let (index, term) = applied.applied;
        if let Some(reason) = &applied.stopped {
            return self.stop_replica(key, reason, turn);
        }
        let has_new_slots = replica.set_ownership(std::mem::take(&mut applied.ownership), turn);
        self.watches.record(&mut applied, &mut self.replicas, cx);
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let has_new_locks = !applied.transactions.is_empty() || replica.applied().term() != term;
        let bytes = replica.end_apply(index);
        self.apply.release(bytes);
        self.store.checkpoints.note_applied(bytes);
        self.store.checkpoints.note_result(&applied, replica.applied().bytes());
        self.budget.merges.charge_rows(replica, &applied);
        let proposed_bytes = replica.clients.proposed_bytes();
        let was_restoring = replica.is_restoring();
        let has_opened = replica.applied().term() != term || was_restoring;
        let was_overdue = replica.is_clock_overdue(cx);
        replica.advance(&mut applied, cx, turn);
        replica.open_expiry(cx, turn);
        let frees_writers = self.indexing.note_applied(replica, was_restoring);
        if applied.has_new_marker || has_opened || has_new_slots {
            replica.report_garbage(turn);
        }
        self.budget.note_settled(proposed_bytes - replica.clients.proposed_bytes());
        let may_free_keys = has_new_locks || has_new_slots || was_overdue || frees_writers;
        replica.wake(Wake::Applied { may_free_keys }, &mut self.scans, cx, turn);
        if replica.has_work() {
            self.replicas.mark_dirty(group);
        }
        if self.write_batch.ends_by(group, index) {
            self.write_batch.release(&mut self.replicas);
        }
        if applied.control.is_some() || !applied.control_answers.is_empty() {
            let applied = ControlApplied {
                state: applied.control,
                changes: applied.control_changes,
                answers: applied.control_answers,
                is_recovered: false,
            };
            turn.follow_ups.push(FollowUp::ControlApplied(applied));
        }
        if let Some((index, hash)) = applied.marked_digest
            && let Some(diverged) =
                divergence::report_digest(group, index, hash, &mut self.replicas, cx, turn)
        {
            self.replace_diverged(diverged, turn);
        }
        if let Some(mark) = applied.scrub
            && let Some(diverged) = self.scrubs.handle_mark(key, mark, &mut self.replicas, cx, turn)
        {
            self.replace_diverged(diverged, turn);
        }
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.run_reads(&mut self.scans, cx, turn);
        }
        let Shards { databases, replicas, scans, store, .. } = self;
        databases.enforce_limits(group, replicas, scans, store, cx, turn);
        self.leave_if_removed(group, cx, turn);
    }
}
