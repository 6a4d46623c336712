//! How many nodes can fail before a group stops serving.

use flotilla_types::{IdSet, Membership, NodeId, ReplicaId};

/// Only this many nodes of a group are considered. Groups have at most five voters, so a joint
/// configuration has ten.
const NODES_MAX: usize = 10;

/// The largest number such that the group still has a leader and a quorum after the loss of any
/// that many nodes, but at most `losses_max`. `None`: it has no quorum now.
///
/// A voter counts if it is available, and if the leader reaches it.
pub(super) fn tolerated_losses(
    membership: &Membership,
    losses_max: usize,
    is_available: impl Fn(ReplicaId, NodeId) -> bool,
    is_connected: impl Fn(NodeId, NodeId) -> bool,
) -> Option<usize> {
    let voters = membership.voters.iter().chain(&membership.outgoing);
    let nodes: IdSet<NodeId> = voters
        .filter(|(replica, node)| is_available(**replica, **node))
        .map(|(_, node)| *node)
        .collect();
    let nodes: Vec<NodeId> = nodes.into_iter().take(NODES_MAX).collect();
    // Sets of nodes are bits, in the order of `nodes`.
    let serves_without = |lost: u32| {
        let is_present = |node: NodeId| {
            nodes.iter().position(|other| *other == node).is_some_and(|bit| lost & (1 << bit) == 0)
        };
        let can_lead = |leader: NodeId| {
            let follows = |node| is_present(node) && (node == leader || is_connected(leader, node));
            is_present(leader)
                && membership
                    .is_quorum(|replica, node| follows(node) && is_available(replica, node))
        };
        nodes.iter().any(|leader| can_lead(*leader))
    };
    if !serves_without(0) {
        return None;
    }
    let losses = (1..1_u32 << nodes.len()).filter(|lost| lost.count_ones() as usize <= losses_max);
    let fatal = losses.filter(|lost| !serves_without(*lost)).map(u32::count_ones).min();
    Some(fatal.map_or(losses_max, |count| count as usize - 1))
}
