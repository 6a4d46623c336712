//! What the rest of the node asks about the condition of its disk and its replicas.

use super::Shards;
use super::budget::entries::QueuedBytes;
use super::requests::expiry::Room;
use super::requests::lag::{self, confirmed_at};
use crate::shards::readiness::Readiness;
use crate::turn::Context;
use flotilla_control::Inventory;
use flotilla_storage::store::MergePayments;
use flotilla_types::{GroupId, Instant};

impl Shards {
    /// Whether the disk has no space for writes.
    pub(crate) fn has_full_disk(&self) -> bool {
        self.store.disk.is_full()
    }

    pub(crate) fn has_damaged_table(&self) -> bool {
        self.store.disk.has_damaged_table()
    }

    /// Whether the log, the store and its merges keep up with the entries.
    pub(super) fn has_room(&self, cx: &Context) -> bool {
        self.budget.has_room(self.queued_bytes(), &self.store, cx)
    }

    pub(super) fn room_for_expiry(&self, cx: &Context) -> Room {
        Room { may_delete: self.has_room(cx), is_store_stuck: self.store.is_stuck(cx) }
    }

    #[inline]
    pub(super) fn queued_bytes(&self) -> QueuedBytes {
        QueuedBytes { unsynced: self.log.pending_bytes(), unapplied: self.apply.unapplied_bytes() }
    }

    /// The number of the oldest log job that is not synced.
    pub(crate) fn oldest_log_job(&self) -> Option<u64> {
        self.log.oldest_job()
    }

    /// The number of the next apply job, if writes wait for the store. They also do if only the
    /// running checkpoint can make room for them. Merges without progress count as one long job.
    pub(crate) fn oldest_apply_job(&self, cx: &Context) -> Option<u64> {
        if self.budget.merges_awaited_for(cx.now.instant) >= Some(MergePayments::STALL_TIME) {
            return Some(u64::MAX);
        }
        let awaits_checkpoint = self.budget.is_full() && self.store.checkpoints.is_running();
        (self.apply.unapplied_bytes() > 0 || awaits_checkpoint).then_some(self.apply.jobs_done())
    }

    /// Whether this node leads no group that another node could lead.
    pub(crate) fn has_handed_over(&self) -> bool {
        let mut leaders = self.replicas.values().filter(|replica| replica.is_leader());
        leaders.all(|replica| replica.group.membership().voters.len() <= 1)
    }

    /// Whether this node has every acknowledged write of all groups.
    pub(crate) fn has_all_writes(&self, cx: &Context) -> bool {
        cx.control.groups.keys().all(|group| {
            self.replicas.get(group).is_some_and(|replica| self.repairs.is_complete(replica, cx))
        })
    }

    pub(crate) fn has_caught_up(&self, cx: &Context) -> bool {
        matches!(self.readiness.current(&self.replicas, cx), Readiness::CaughtUp)
    }

    /// Whether a replica here leads, or reaches its leader.
    pub(crate) fn reaches_a_leader(&self, cx: &Context) -> bool {
        self.replicas
            .values()
            .filter_map(|replica| replica.leader_node())
            .any(|node| cx.is_reachable(node))
    }

    /// Whether the replica here is a learner whose leader has gone silent.
    pub(crate) fn has_silent_leader(&self, group: GroupId, cx: &Context) -> bool {
        self.replicas.get(&group).is_some_and(|replica| lag::has_silent_leader(replica, cx))
    }

    /// `None` if no replica here has the data of a shard with slots.
    pub(crate) fn are_all_restoring(&self, cx: &Context) -> Option<bool> {
        let replicas = cx.slots.iter().filter_map(|(shard, _)| self.replicas.get(&shard.group()));
        let mut with_data = replicas.filter(|replica| replica.is_initialized()).peekable();
        with_data.peek()?;
        Some(with_data.all(|replica| replica.is_restoring()))
    }

    /// Whether the log has a line that this group has no leader.
    pub(crate) fn has_reported_outage(&self, group: GroupId) -> bool {
        self.outages.is_reported(group)
    }

    pub(crate) fn is_store_stuck(&self, cx: &Context) -> bool {
        self.store.is_stuck(cx)
    }

    pub(crate) fn has_merge_backlog(&self, cx: &Context) -> bool {
        let awaited_for = self.budget.merges_awaited_for(cx.now.instant);
        let holds_entries = awaited_for.is_some_and(|time| time < MergePayments::STALL_TIME);
        holds_entries || self.store.checkpoints.waits_for_merges()
    }

    /// Whether a damaged replica, or the rows of one, waits for its replacement.
    pub(crate) fn has_damage(&self, cx: &Context) -> bool {
        self.repairs.has_damage(&self.replicas, cx)
    }

    /// Whether the replicas are unsure, and a restart would not know that yet.
    pub(crate) fn is_unsure_mark_unsynced(&self) -> bool {
        self.unsure.is_mark_unsynced(&self.log)
    }

    /// The replicas on this node, for the plan of a recovery.
    pub(crate) fn inventory(&self, cx: &Context) -> Inventory {
        self.recoveries.inventory(&self.replicas, &self.repairs, cx)
    }

    /// When a quorum last confirmed this node as the leader of the control group.
    pub(crate) fn control_confirmed_at(&self, cx: &Context) -> Option<Instant> {
        confirmed_at(self.replicas.get(&GroupId::CONTROL)?, cx.now.instant, None)
    }
}
