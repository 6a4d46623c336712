//! Hands leaderships over to other voters: when this node is degraded, damaged or stopping.

use crate::shards::Shards;
use crate::turn::Context;
use flotilla_types::{GroupId, NodeId, ReplicaId};
use std::time::Duration;

/// Leaderships of a group are handed over at most this often.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(4);

impl Shards {
    pub(super) fn is_transfer_due(&self, group: GroupId, cx: &Context) -> bool {
        self.transferred
            .get(&group)
            .is_none_or(|at| cx.now.instant.saturating_since(*at) > TRANSFER_COOLDOWN)
    }

    pub(super) fn transfer(&mut self, group: GroupId, to: ReplicaId) {
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.group.transfer_leadership(to);
            self.replicas.mark_dirty(group);
        }
    }

    /// The voter that should lead a group instead of this node: one that can lead before others,
    /// then the one with the longest log.
    pub(super) fn best_successor(
        &self,
        group: GroupId,
        cx: &Context,
    ) -> Option<(ReplicaId, NodeId)> {
        let replica = self.replicas.get(&group)?;
        let progress = |id: ReplicaId| {
            replica.group.progress(id).filter(|p| p.recently_active && !p.in_snapshot)
        };
        let others =
            replica.group.membership().voters.iter().filter(|(id, _)| **id != replica.key.replica);
        let candidates = others.filter_map(|(id, node)| {
            Some((cx.peers.can_lead(*node, cx.now.instant), progress(*id)?.matched, *id, *node))
        });
        candidates.max().map(|(_, _, id, node)| (id, node))
    }

    /// Hands over the leadership of a group, if there is another voter.
    pub(in crate::shards) fn hand_over_group(&mut self, group: GroupId, cx: &Context) {
        if self.replicas.get(&group).is_none_or(|replica| replica.group.is_transferring()) {
            return;
        }
        if let Some((to, _)) = self.best_successor(group, cx) {
            self.transfer(group, to);
        }
    }

    /// Hands over the groups that another node can lead, if this node is degraded.
    pub(in crate::shards) fn hand_over_if_degraded(&mut self, cx: &Context) {
        if cx.peers.degraded(cx.me, cx.now.instant).is_none() || cx.is_shutting_down {
            return;
        }
        let can_hand_over = |group: &GroupId| {
            // Snapshots make disks busy, and the next leader would start this one over.
            if cx.peers.has_busy_disk() && self.transfers.sending(*group, cx.now.instant).is_some()
            {
                return false;
            }
            let successor = self.best_successor(*group, cx);
            self.is_transfer_due(*group, cx)
                && successor.is_some_and(|(_, node)| cx.peers.can_lead(node, cx.now.instant))
        };
        let led = self
            .replicas
            .iter()
            .filter(|(_, replica)| replica.is_leader() && !replica.group.is_transferring());
        let groups: Vec<GroupId> = led.map(|(group, _)| *group).filter(can_hand_over).collect();
        for group in groups {
            self.transferred.insert(group, cx.now.instant);
            self.hand_over_group(group, cx);
        }
    }

    /// Hands over all leaderships before the process ends.
    pub(crate) fn hand_over_all(&mut self, cx: &Context) {
        for group in self.replicas.led() {
            self.hand_over_group(group, cx);
        }
    }
}
