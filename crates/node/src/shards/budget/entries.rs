//! Decides whether the node has room for another entry, as a leader and as a follower.
//!
//! Entries stay in memory until a checkpoint contains them. While they fill their share, the node
//! accepts none. But uncommitted entries alone may fill it, and two such nodes would drop each
//! other's appends forever. So if no checkpoint is in sight, small entries still pass, and a large
//! one after each `STALL_TIME`.

use super::Budget;
use super::merges::SMALL_BYTES;
use crate::shards::replica::Replica;
use crate::shards::replica::delay::needs_merging_follower;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::store_state::StoreState;
use crate::turn::{Context, Turn};
use flotilla_consensus::{ENTRY_OVERHEAD, Message};
use flotilla_types::{GroupId, NodeId};
use std::time::Duration;

/// Within this time, heartbeats report all commits.
const STALL_TIME: Duration = Duration::from_millis(500);
/// Each append searches those that wait.
const KEPT_MAX: usize = 256;

/// The entries that wait for the threads of the log and the store.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueuedBytes {
    pub(crate) unsynced: usize,
    pub(crate) unapplied: usize,
}

/// An append that had no room.
#[derive(Debug)]
pub(crate) struct WaitingAppend {
    pub(crate) from: NodeId,
    pub(crate) group: GroupId,
    pub(crate) bytes: usize,
    pub(crate) content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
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

impl Budget {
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

    pub(crate) fn note_released_writes(&mut self) {
        self.has_held_writes = false;
    }

    #[inline]
    pub(crate) fn has_held_writes(&self) -> bool {
        self.has_held_writes
    }

    /// Whether the log, the store and its merges keep up with the entries.
    #[inline]
    pub(in crate::shards) fn has_room(
        &self,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> bool {
        self.has_room_with(0, queued, store, cx) && self.merges.admits_proposal()
    }

    /// Whether the log and the store keep up, if their queues may be longer. The limit of all
    /// entries stays.
    #[inline]
    fn has_room_with(
        &self,
        extra_bytes: usize,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> bool {
        let memory = &cx.config.memory;
        if queued.unapplied.saturating_sub(extra_bytes) > memory.unapplied_bytes
            || queued.unsynced.saturating_sub(extra_bytes) > memory.unsynced_bytes
        {
            return false;
        }
        let expects_checkpoint = store.checkpoints.is_expected(queued.unapplied, cx);
        self.entry_bytes < entry_bytes_max(store, cx) || !expects_checkpoint
    }

    /// The bytes of writes that the next entry of a leader may have. `None`: its writes must wait.
    #[inline]
    pub(in crate::shards) fn room_for_proposal(
        &self,
        leader: &Replica,
        replicas: &Replicas,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> Option<usize> {
        let bytes_max = self.memory_for_proposal(leader, replicas, queued, store, cx)?;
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

    #[inline]
    fn memory_for_proposal(
        &self,
        leader: &Replica,
        replicas: &Replicas,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> Option<usize> {
        if !self.has_room_with(0, queued, store, cx) {
            return None;
        }
        let memory = &cx.config.memory;
        let own_bytes = leader.clients.proposed_bytes();
        // Shards without a quorum must not fill the memory, nor stop the others. So a shard with
        // nothing in flight has a higher limit, and small writes have a reserve.
        let extra_bytes = if own_bytes == 0 { memory.checkpoint_bytes } else { 0 };
        let is_crowded = self.proposed_bytes.saturating_sub(extra_bytes) > memory.unapplied_bytes;
        if !is_crowded && self.entry_bytes < entry_bytes_max(store, cx) {
            // Several entries fit, so the followers and the store can work at the same time.
            return Some(memory.unsynced_bytes / 4);
        }
        let reserve = replicas.fair_part(memory.unapplied_bytes).checked_sub(own_bytes)?;
        leader.clients.next_write_fits(reserve, cx.now.instant).then_some(reserve)
    }

    #[inline]
    fn has_room_for_append(
        &self,
        group: GroupId,
        bytes: usize,
        replicas: &Replicas,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> bool {
        let memory = &cx.config.memory;
        if group == GroupId::CONTROL {
            // Its entries are few, and the repair of a stuck store needs them.
            return queued.unsynced <= memory.unsynced_bytes;
        }
        // If one value fills the queues, most appends would be dropped and sent twice.
        let extra_bytes = if bytes > memory.unsynced_bytes / 2 { 2 * bytes } else { 0 };
        if !self.has_room_with(extra_bytes, queued, store, cx) || store.is_stuck(cx) {
            return false;
        }
        // A new leader serves no reads until its first, empty entry is committed.
        if bytes > ENTRY_OVERHEAD && !self.merges.admits_append(cx) {
            return false;
        }
        if self.entry_bytes < entry_bytes_max(store, cx) {
            return true;
        }
        let is_stalled = cx.now.instant.saturating_since(self.advanced_at) >= STALL_TIME;
        is_stalled || fits_reserve(group, bytes, replicas, cx)
    }

    /// Counts an append of `bytes` if it has room. Otherwise, call [`Budget::hold_append`].
    #[inline]
    pub(in crate::shards) fn admit_append(
        &mut self,
        group: GroupId,
        bytes: usize,
        replicas: &Replicas,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> bool {
        if self.has_kept_append(group)
            || !self.has_room_for_append(group, bytes, replicas, queued, store, cx)
        {
            return false;
        }
        // The answer to this append reports any gap.
        self.waiting.retain(|earlier| earlier.group != group);
        self.count_append(group, bytes, replicas, store, cx);
        true
    }

    #[inline]
    fn has_kept_append(&self, group: GroupId) -> bool {
        self.waiting.iter().any(|one| one.group == group && one.is_kept())
    }

    /// Keeps an append that has no room, or only the reminders that request it again.
    pub(in crate::shards) fn hold_append(
        &mut self,
        from: NodeId,
        group: GroupId,
        append: Message,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let bytes = bytes_of(&append);
        let follows_kept = self.has_kept_append(group);
        let waiting = &mut self.waiting;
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
    }

    #[inline]
    pub(in crate::shards) fn count_append(
        &mut self,
        group: GroupId,
        bytes: usize,
        replicas: &Replicas,
        store: &StoreState,
        cx: &Context,
    ) {
        let is_full = self.entry_bytes >= entry_bytes_max(store, cx);
        if !is_full || !fits_reserve(group, bytes, replicas, cx) {
            self.advanced_at = cx.now.instant;
        }
        self.entry_bytes += bytes;
        self.merges.charge_append(bytes);
    }

    #[inline]
    pub(in crate::shards) fn has_waiting_appends(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The oldest waiting append, if it has room now. It is not counted yet.
    pub(in crate::shards) fn take_append(
        &mut self,
        replicas: &Replicas,
        queued: QueuedBytes,
        store: &StoreState,
        cx: &Context,
    ) -> Option<WaitingAppend> {
        let next = self.waiting.front()?;
        if !self.has_room_for_append(next.group, next.bytes, replicas, queued, store, cx) {
            return None;
        }
        self.waiting.pop_front()
    }
}

/// The memory of the entries of an append.
#[inline]
pub(in crate::shards) fn bytes_of(append: &Message) -> usize {
    append.entries_bytes() + append.entry_count() * ENTRY_OVERHEAD
}

/// On a full disk, a checkpoint may fail just when the share is used up. Deletes then get the
/// room of another one.
#[inline]
fn entry_bytes_max(store: &StoreState, cx: &Context) -> usize {
    let memory = &cx.config.memory;
    let reserve = if store.disk.is_low() { memory.checkpoint_bytes } else { 0 };
    memory.entry_bytes().saturating_add(reserve)
}

fn fits_reserve(group: GroupId, bytes: usize, replicas: &Replicas, cx: &Context) -> bool {
    let Some(Replica { group: raft, .. }) = replicas.get(&group) else { return true };
    let uncommitted_bytes = raft.bytes_between(raft.commit(), raft.last_index());
    uncommitted_bytes + bytes <= replicas.fair_part(cx.config.memory.unapplied_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SHARD, context};

    #[test]
    fn full_queue_of_the_store_stops_the_appends_of_shards_but_not_of_the_control_group() {
        let cx = context();
        let store = StoreState::new(cx.now.instant);
        let admits = |group, unapplied| {
            let queued = QueuedBytes { unsynced: 0, unapplied };
            Budget::default().admit_append(group, 100, &Replicas::default(), queued, &store, &cx)
        };
        let share = cx.config.memory.unapplied_bytes;
        assert!(admits(SHARD.group, share));
        assert!(!admits(SHARD.group, share + 1));
        assert!(admits(GroupId::CONTROL, share + 1));
    }
}
