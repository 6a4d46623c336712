//! Decides whether the node has room for another entry, as a leader and as a follower.
//!
//! Entries stay in memory until a checkpoint contains them. While they fill their share, the node
//! accepts none. But uncommitted entries alone may fill it, and two such nodes would drop each
//! other's appends forever. So if no checkpoint is in sight, small entries still pass, and a large
//! one after each `STALL_TIME`.

use super::Usage;
use super::merges::SMALL_BYTES;
use crate::shards::Shards;
use crate::shards::replica::Replica;
use crate::shards::replica::delay::needs_merging_follower;
use crate::turn::{Context, Turn};
use flotilla_consensus::{ENTRY_OVERHEAD, Message};
use flotilla_types::{GroupId, NodeId};
use std::time::Duration;

/// Within this time, heartbeats report all commits.
const STALL_TIME: Duration = Duration::from_millis(500);
/// Each append searches those that wait.
const KEPT_MAX: usize = 256;

/// An append that had no room.
#[derive(Debug)]
pub(super) struct WaitingAppend {
    from: NodeId,
    group: GroupId,
    bytes: usize,
    content: Content,
}

#[derive(Debug)]
enum Content {
    /// A replica that catches up gets entries faster than it applies them. Its late answer slows
    /// the leader down.
    Kept(Box<Message>),
    /// Reminders, which request it again.
    Dropped(Box<[Message; 2]>),
}

impl WaitingAppend {
    fn is_kept(&self) -> bool {
        matches!(self.content, Content::Kept(_))
    }
}

impl Usage {
    pub(crate) fn note_proposed(&mut self, bytes: usize) {
        self.entry_bytes += bytes;
        self.proposed_bytes += bytes;
    }

    /// Proposals were applied or superseded. Those of an earlier leadership may not be in the sum.
    pub(crate) fn note_settled(&mut self, bytes: usize) {
        self.proposed_bytes = self.proposed_bytes.saturating_sub(bytes);
    }

    pub(crate) fn note_held_writes(&mut self) {
        self.has_held_writes = true;
    }
}

impl Shards {
    /// On a full disk, a checkpoint may fail just when the share is used up. Deletes then get the
    /// room of another one.
    fn entry_bytes_max(&self, cx: &Context) -> usize {
        let memory = &cx.config.memory;
        let reserve = if self.store.disk.is_low() { memory.checkpoint_bytes } else { 0 };
        memory.entry_bytes().saturating_add(reserve)
    }

    /// Whether the log, the store and its merges keep up with the entries.
    pub(in crate::shards) fn has_room(&self, cx: &Context) -> bool {
        self.has_room_with(0, cx) && self.merges.admits_proposal()
    }

    /// Whether the log and the store keep up, if their queues may be longer. The limit of all
    /// entries stays.
    fn has_room_with(&self, extra_bytes: usize, cx: &Context) -> bool {
        let memory = &cx.config.memory;
        let unapplied_bytes = self.apply.unapplied_bytes();
        if unapplied_bytes.saturating_sub(extra_bytes) > memory.unapplied_bytes
            || self.log.pending_bytes().saturating_sub(extra_bytes) > memory.unsynced_bytes
        {
            return false;
        }
        let expects_checkpoint = self.store.checkpoints.is_expected(unapplied_bytes, cx);
        self.usage.entry_bytes < self.entry_bytes_max(cx) || !expects_checkpoint
    }

    /// The bytes of writes that the next entry of a leader may have. `None`: its writes must wait.
    pub(in crate::shards) fn room_for_proposal(
        &self,
        leader: &Replica,
        cx: &Context,
    ) -> Option<usize> {
        let bytes_max = self.memory_for_proposal(leader, cx)?;
        if !self.merges.admits_proposal() {
            return leader.clients.is_next_write_urgent(cx.now.instant).then_some(0);
        }
        // More would wait for the merges of followers, and its outcome would be unknown meanwhile.
        if needs_merging_follower(leader.group.membership(), cx) {
            let has_few = leader.clients.proposed_bytes() < SMALL_BYTES;
            return has_few.then_some(bytes_max.min(SMALL_BYTES));
        }
        Some(bytes_max.min(self.merges.entry_bytes_max()))
    }

    fn memory_for_proposal(&self, leader: &Replica, cx: &Context) -> Option<usize> {
        if !self.has_room_with(0, cx) {
            return None;
        }
        let memory = &cx.config.memory;
        let own_bytes = leader.clients.proposed_bytes();
        // Shards without a quorum must not fill the memory, nor stop the others. So a shard with
        // nothing in flight has a higher limit, and small writes have a reserve.
        let extra_bytes = if own_bytes == 0 { memory.checkpoint_bytes } else { 0 };
        let is_crowded =
            self.usage.proposed_bytes.saturating_sub(extra_bytes) > memory.unapplied_bytes;
        if !is_crowded && self.usage.entry_bytes < self.entry_bytes_max(cx) {
            // Several entries fit, so the followers and the store can work at the same time.
            return Some(memory.unsynced_bytes / 4);
        }
        let reserve = self.replicas.fair_part(memory.unapplied_bytes).checked_sub(own_bytes)?;
        leader.clients.next_write_fits(reserve, cx.now.instant).then_some(reserve)
    }

    fn has_room_for_append(&self, group: GroupId, bytes: usize, cx: &Context) -> bool {
        let memory = &cx.config.memory;
        if group == GroupId::CONTROL {
            // Its entries are few, and the repair of a stuck store needs them.
            return self.log.pending_bytes() <= memory.unsynced_bytes;
        }
        // If one value fills the queues, most appends would be dropped and sent twice.
        let extra_bytes = if bytes > memory.unsynced_bytes / 2 { 2 * bytes } else { 0 };
        if !self.has_room_with(extra_bytes, cx) || self.store.is_stuck(cx) {
            return false;
        }
        // A new leader serves no reads until its first, empty entry is committed.
        if bytes > ENTRY_OVERHEAD && !self.merges.admits_append(cx) {
            return false;
        }
        if self.usage.entry_bytes < self.entry_bytes_max(cx) {
            return true;
        }
        let is_stalled = cx.now.instant.saturating_since(self.usage.advanced_at) >= STALL_TIME;
        is_stalled || self.fits_reserve(group, bytes, cx)
    }

    fn fits_reserve(&self, group: GroupId, bytes: usize, cx: &Context) -> bool {
        let Some(Replica { group: raft, .. }) = self.replicas.get(&group) else { return true };
        let uncommitted_bytes = raft.bytes_between(raft.commit(), raft.last_index());
        uncommitted_bytes + bytes <= self.replicas.fair_part(cx.config.memory.unapplied_bytes)
    }

    /// Counts the entries of an append. Returns `None` if it has no room.
    pub(in crate::shards) fn admit_append(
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
        let bytes = append.entries_bytes() + append.entry_count() * ENTRY_OVERHEAD;
        let follows_kept = self.usage.waiting.iter().any(|one| one.group == group && one.is_kept());
        if !follows_kept && self.has_room_for_append(group, bytes, cx) {
            // The answer to this append reports any gap.
            self.usage.waiting.retain(|earlier| earlier.group != group);
            self.count_append(group, bytes, cx);
            return Some(append);
        }
        let waiting = &mut self.usage.waiting;
        let kept_bytes: usize =
            waiting.iter().filter(|one| one.is_kept()).map(|one| one.bytes).sum();
        let dropped = waiting.iter().position(|one| one.group == group && !one.is_kept());
        let fits =
            kept_bytes + bytes <= cx.config.memory.link_bytes / 2 && waiting.len() < KEPT_MAX;
        // The control group must not wait behind the shards of a stuck store.
        let catches_up = group != GroupId::CONTROL && (follows_kept || append.is_committed());
        let content = if fits && dropped.is_none() && catches_up {
            Content::Kept(Box::new(append))
        } else {
            turn.stats.appends_dropped += 1;
            Content::Dropped(Box::new(append.into_reminders()))
        };
        let latest = WaitingAppend { from, group, bytes, content };
        match dropped {
            Some(at) => waiting[at] = latest,
            None => waiting.push_back(latest),
        }
        None
    }

    fn count_append(&mut self, group: GroupId, bytes: usize, cx: &Context) {
        let is_full = self.usage.entry_bytes >= self.entry_bytes_max(cx);
        if !is_full || !self.fits_reserve(group, bytes, cx) {
            self.usage.advanced_at = cx.now.instant;
        }
        self.usage.entry_bytes += bytes;
        self.merges.charge_append(bytes);
        self.log.note_accepted(bytes);
        if !self.log.has_unsynced_proposals() {
            self.write_batch.release(&mut self.replicas);
        }
    }

    /// Continues the work that waited for room. Call this when entries were synced, applied or
    /// purged, and when merges have paid for more.
    pub(in crate::shards) fn use_room(&mut self, cx: &Context, turn: &mut Turn) {
        if self.usage.has_held_writes && self.has_room(cx) {
            self.usage.has_held_writes = false;
            self.write_batch.release(&mut self.replicas);
        }
        // More would only be dropped again.
        let mut requested_bytes = self.log.pending_bytes();
        while requested_bytes <= cx.config.memory.unsynced_bytes
            && let Some(next) = self.usage.waiting.front()
            && self.has_room_for_append(next.group, next.bytes, cx)
            && let Some(append) = self.usage.waiting.pop_front()
        {
            let WaitingAppend { from, group, bytes, content } = append;
            // An old append must not make the replica follow a former leader again.
            if self.replicas.get(&group).and_then(Replica::leader_node) != Some(from) {
                continue;
            }
            requested_bytes += bytes;
            match content {
                Content::Kept(append) => {
                    self.count_append(group, bytes, cx);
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
}
