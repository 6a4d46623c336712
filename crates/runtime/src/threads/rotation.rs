//! Divides the time into windows, so that the replicas of a shard compact one after another
//! (docs/decisions/0070-steady-writes.md).
//!
//! Each node computes the same windows from the control state, and follows them by its wall clock.
//! If states or clocks differ, compactions overlap, which costs only speed.

use flotilla_control::ControlState;
use flotilla_types::{GroupId, IdMap, IdSet, NodeId, Timestamp};
use std::time::Duration;

/// Much longer than the usual difference between clocks.
const WINDOW_MS: u64 = 500;
/// The sizes of checkpoints differ by less than one part in this many.
const CHECKPOINT_LEAD_PART: usize = 5;

/// The repeating windows, as one node sees them. At least one is its own.
#[derive(Debug)]
pub(crate) struct Rotation {
    is_own: Vec<bool>,
}

impl Default for Rotation {
    fn default() -> Rotation {
        Rotation { is_own: vec![true] }
    }
}

impl Rotation {
    pub(crate) fn of(node: NodeId, control: &ControlState) -> Rotation {
        let shards = control.groups.iter().filter(|(group, _)| **group != GroupId::CONTROL);
        let voters: Vec<Vec<NodeId>> = shards
            .map(|(_, shard)| shard.voters.iter().map(|voter| voter.node).collect())
            .collect();
        Rotation::choose(node, &voters)
    }

    /// Adds windows until each node has one. A window takes as many nodes as share no shard, and
    /// prefers those with the fewest windows.
    pub(super) fn choose(own: NodeId, shards: &[Vec<NodeId>]) -> Rotation {
        let mut partners = IdMap::from([(own, IdSet::<NodeId>::new())]);
        for voters in shards {
            for node in voters {
                partners.entry(*node).or_default().extend(voters);
            }
        }
        let mut window_counts: Vec<_> = partners.keys().map(|node| (0, *node)).collect();
        let mut is_own = Vec::new();
        while window_counts.iter().any(|(count, _)| *count == 0) {
            window_counts.sort_by(Ord::cmp);
            let mut window = IdSet::new();
            for (count, node) in &mut window_counts {
                if !partners[node].iter().any(|partner| window.contains(partner)) {
                    window.insert(*node);
                    *count += 1;
                }
            }
            is_own.push(window.contains(&own));
        }
        assert!(is_own.contains(&true), "each node has a window");
        Rotation { is_own }
    }

    /// The time until the node's next window; zero during one.
    pub(super) fn wait_at(&self, wall: Timestamp) -> Duration {
        let current = wall.0 / WINDOW_MS % self.is_own.len() as u64;
        let start_ms = self.windows_until_own(current as usize) as u64 * WINDOW_MS;
        Duration::from_millis(start_ms.saturating_sub(wall.0 % WINDOW_MS))
    }

    /// By how much this node's checkpoints are smaller. No partner has the same value.
    pub(crate) fn checkpoint_lead(&self, checkpoint_bytes: usize) -> usize {
        checkpoint_bytes / CHECKPOINT_LEAD_PART * self.windows_until_own(0) / self.is_own.len()
    }

    fn windows_until_own(&self, from: usize) -> usize {
        self.is_own.iter().cycle().skip(from).take_while(|is_own| !**is_own).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;
    use std::collections::BTreeMap;

    fn three_nodes() -> [Rotation; 3] {
        let nodes = [1, 2, 3].map(NodeId);
        nodes.map(|node| Rotation::choose(node, &[nodes.to_vec()]))
    }

    #[test]
    fn three_nodes_compact_one_after_another() {
        let waits_ms = |ms| three_nodes().map(|node| node.wait_at(Timestamp(ms)).as_millis());
        assert_eq!(waits_ms(0), [0, 500, 1_000]);
        assert_eq!(waits_ms(999), [501, 0, 1]);
        assert_eq!(waits_ms(2_500), [500, 1_000, 0]);
    }

    #[test]
    fn node_waits_exactly_while_a_partner_may_compact() {
        let mut rng = Rng::new(1);
        for (node_count, replicas) in [(1, 1), (4, 1), (4, 3), (7, 5), (12, 3), (50, 3)] {
            let mut place = || (0..replicas).map(|_| NodeId(rng.below(node_count))).collect();
            let shards: Vec<Vec<NodeId>> = (0..2 * node_count).map(|_| place()).collect();
            // The last node has no replica.
            let nodes = (0..=node_count).map(NodeId);
            let rotations: BTreeMap<_, _> =
                nodes.map(|node| (node, Rotation::choose(node, &shards))).collect();
            for (node, rotation) in &rotations {
                assert!(rotation.is_own.len() <= 10, "{rotation:?}");
                for wall in (0..20).map(|window| Timestamp(window * WINDOW_MS)) {
                    let compacts = |node| rotations[node].wait_at(wall).is_zero();
                    let voters = shards.iter().filter(|voters| voters.contains(node)).flatten();
                    assert_ne!(compacts(node), voters.filter(|other| *other != node).any(compacts));
                }
            }
        }
    }

    #[test]
    fn partners_write_checkpoints_of_different_sizes() {
        assert_eq!(three_nodes().map(|node| node.checkpoint_lead(1_500)), [0, 100, 200]);
    }
}
