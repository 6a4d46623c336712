//! Hands leaderships over to other voters: when this node is unfit, damaged or stopping.

use crate::shards::replica::table::Replicas;
use crate::shards::snapshot::sender::Transfers;
use crate::turn::{Context, Fitness};
use flotilla_types::{GroupId, IdMap, Instant, NodeId, ReplicaId};
use std::cmp::Reverse;
use std::time::Duration;

/// Leaderships of a group are handed over at most this often.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(4);

/// Limits how often leaderships move.
#[derive(Debug, Default)]
pub(crate) struct HandOvers {
    /// When this node last handed over the leadership of a group on purpose.
    transferred: IdMap<GroupId, Instant>,
}

impl HandOvers {
    pub(super) fn note_begun(&mut self, group: GroupId, now: Instant) {
        self.transferred.insert(group, now);
    }

    pub(super) fn is_due(&self, group: GroupId, cx: &Context) -> bool {
        self.transferred
            .get(&group)
            .is_none_or(|at| cx.now.instant.saturating_since(*at) > TRANSFER_COOLDOWN)
    }

    /// Hands over the groups that a fitter node can lead.
    pub(crate) fn begin_unless_fit(
        &mut self,
        replicas: &mut Replicas,
        transfers: &Transfers,
        cx: &Context,
    ) {
        let own = cx.fitness(cx.me);
        if own == Fitness::Fit || cx.is_shutting_down {
            return;
        }
        let can_hand_over = |group: &GroupId| {
            // Snapshots make disks busy, and the next leader would start this one over.
            if cx.peers.has_busy_disk() && transfers.sending(*group, cx.now.instant).is_some() {
                return false;
            }
            let successor = best_successor(*group, replicas, cx);
            self.is_due(*group, cx)
                && successor.is_some_and(|(id, node)| {
                    let is_urgent = own == Fitness::Unfit;
                    cx.fitness(node) > own && (is_urgent || replicas[group].group.is_caught_up(id))
                })
        };
        let led = replicas
            .iter()
            .filter(|(_, replica)| replica.is_leader() && !replica.group.is_transferring());
        let groups: Vec<GroupId> = led.map(|(group, _)| *group).filter(can_hand_over).collect();
        for group in groups {
            self.note_begun(group, cx.now.instant);
            to_best_successor(group, replicas, cx);
        }
    }
}

pub(super) fn transfer(group: GroupId, to: ReplicaId, replicas: &mut Replicas) {
    if let Some(replica) = replicas.get_mut(&group) {
        replica.group.transfer_leadership(to);
        replicas.mark_dirty(group);
    }
}

/// The voter that should lead a group instead of this node: the fittest one, then the one that a
/// compact cluster will choose anyway, then the one with the longest log.
pub(super) fn best_successor(
    group: GroupId,
    replicas: &Replicas,
    cx: &Context,
) -> Option<(ReplicaId, NodeId)> {
    let replica = replicas.get(&group)?;
    let progress =
        |id: ReplicaId| replica.group.progress(id).filter(|p| p.recently_active && !p.in_snapshot);
    let others =
        replica.group.membership().voters.iter().filter(|(id, _)| **id != replica.key().replica);
    let follows_ranks = group != GroupId::CONTROL && cx.control.is_compact();
    let rank = |id: ReplicaId, node: NodeId| {
        (follows_ranks && replica.group.is_caught_up(id)).then(|| cx.control.leader_rank(node))?
    };
    let candidates = others.filter_map(|(id, node)| {
        Some((cx.fitness(*node), rank(*id, *node).map(Reverse), progress(*id)?.matched, *id, *node))
    });
    candidates.max().map(|(.., id, node)| (id, node))
}

/// Hands over the leadership of a group, if there is another voter.
pub(crate) fn to_best_successor(group: GroupId, replicas: &mut Replicas, cx: &Context) {
    if replicas.get(&group).is_none_or(|replica| replica.group.is_transferring()) {
        return;
    }
    if let Some((to, _)) = best_successor(group, replicas, cx) {
        transfer(group, to, replicas);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, context};

    #[test]
    fn each_group_has_its_own_cooldown() {
        let mut hand_overs = HandOvers::default();
        hand_overs.note_begun(GroupId(1), at(0).instant);
        let after = |seconds| Context { now: at(seconds), ..context() };
        assert!(!hand_overs.is_due(GroupId(1), &after(4)));
        assert!(hand_overs.is_due(GroupId(2), &after(4)));
        assert!(hand_overs.is_due(GroupId(1), &after(5)));
    }
}
