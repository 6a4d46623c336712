//! A consistent-hash ring with virtual nodes (Karger et al., 1997). The points of a node depend
//! only on its id and weight, so other nodes keep their points when a node joins or leaves.
//!
//! The hash function must never change: otherwise all data would move.

use flotilla_types::{GroupId, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const NODE_SEED: u64 = 0x666c_6f74_696c_6c61;
const GROUP_SEED: u64 = 0x7368_6172_6473_2121;
/// The weight of a node, limited to this range, is its number of points. With fewer points the ring
/// is too uneven, with more it takes longer to build. Bounded loads correct the rest.
const POINTS_MIN: u32 = 16;
const POINTS_MAX: u32 = 256;

#[derive(Clone, Debug)]
pub struct Ring {
    /// Hash, node, and the position of the node in the argument of [`Ring::new`].
    points: Vec<(u64, NodeId, u32)>,
}

impl Ring {
    /// Skips nodes of weight 0.
    pub fn new(nodes: impl IntoIterator<Item = (NodeId, u32)>) -> Ring {
        let mut points = Vec::new();
        for (position, (node, weight)) in
            nodes.into_iter().enumerate().filter(|(_, (_, weight))| *weight > 0)
        {
            for number in 0..weight.clamp(POINTS_MIN, POINTS_MAX) {
                points.push((hash(NODE_SEED, node.0, number), node, position as u32));
            }
        }
        points.sort_unstable();
        Ring { points }
    }

    /// The nodes on the ring from the point of a group, by their positions in the argument of
    /// [`Ring::new`]. Each occurs once per point.
    pub(super) fn walk(&self, group: GroupId) -> impl Iterator<Item = usize> {
        let start = hash(GROUP_SEED, u64::from(group.0), 0);
        let first = self.points.partition_point(|(point, _, _)| *point < start);
        let (before, after) = self.points.split_at(first);
        after.iter().chain(before).map(|(_, _, position)| *position as usize)
    }
}

fn hash(seed: u64, id: u64, number: u32) -> u64 {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&id.to_le_bytes());
    bytes[8..].copy_from_slice(&number.to_le_bytes());
    xxh3_64_with_seed(&bytes, seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_never_changes() {
        let ring = Ring::new((1..=5).map(|n| (NodeId(n), 100)));
        let first: Vec<usize> =
            (0..16).map(|g| ring.walk(GroupId(g)).next().expect("nodes") + 1).collect();
        assert_eq!(first, [5, 5, 5, 1, 1, 1, 5, 1, 1, 4, 5, 4, 3, 3, 4, 3]);
    }

    #[test]
    fn leaving_node_moves_only_its_own_groups() {
        let four = Ring::new((1..=4).map(|n| (NodeId(n), 100)));
        let three = Ring::new((1..=3).map(|n| (NodeId(n), 100)));
        for group in (0..1000).map(GroupId) {
            let before = four.walk(group).next();
            assert!(before == Some(3) || before == three.walk(group).next());
        }
    }
}
