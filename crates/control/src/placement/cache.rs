//! Remembers assignments, which take long in a large cluster, until their inputs change.

use super::{Electorate, NodeWeight, assign, assign_leaders};
use flotilla_types::{GroupId, IdMap, NodeId};

/// The last result of [`assign`].
#[derive(Debug, Default)]
pub(crate) struct ReplicaCache {
    nodes: IdMap<NodeId, NodeWeight>,
    replicas: usize,
    present: Vec<(GroupId, Vec<NodeId>)>,
    assigned: IdMap<GroupId, Vec<NodeId>>,
}

/// The last result of [`assign_leaders`].
#[derive(Debug, Default)]
pub(crate) struct LeaderCache {
    nodes: IdMap<NodeId, u32>,
    groups: IdMap<GroupId, Electorate>,
    assigned: IdMap<GroupId, NodeId>,
}

impl ReplicaCache {
    /// Like [`assign`], for sorted groups with sorted nodes. The result stays valid while groups
    /// move to their assigned nodes, so a whole rebalancing needs one computation.
    pub(crate) fn assign(
        &mut self,
        nodes: &IdMap<NodeId, NodeWeight>,
        present: Vec<(GroupId, Vec<NodeId>)>,
        replicas: usize,
    ) -> IdMap<GroupId, Vec<NodeId>> {
        if self.nodes != *nodes || self.replicas != replicas || !self.is_followed_by(&present) {
            let assigned = assign(nodes, present.iter().cloned(), replicas);
            *self = ReplicaCache { nodes: nodes.clone(), replicas, present, assigned };
        }
        self.assigned.clone()
    }

    /// Whether each group is still on its earlier nodes, or already on its assigned ones.
    fn is_followed_by(&self, present: &[(GroupId, Vec<NodeId>)]) -> bool {
        if present.len() != self.present.len() {
            return false;
        }
        present.iter().zip(&self.present).all(|((group, nodes), (known, earlier))| {
            group == known && (nodes == earlier || *nodes == self.assigned[group])
        })
    }
}

impl LeaderCache {
    pub(crate) fn assign(
        &mut self,
        nodes: &IdMap<NodeId, u32>,
        groups: &IdMap<GroupId, Electorate>,
    ) -> IdMap<GroupId, NodeId> {
        if self.nodes != *nodes || self.groups != *groups {
            let assigned = assign_leaders(nodes, groups);
            *self = LeaderCache { nodes: nodes.clone(), groups: groups.clone(), assigned };
        }
        self.assigned.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u64) -> IdMap<NodeId, NodeWeight> {
        (1..=count).map(|id| (NodeId(id), NodeWeight { zone: String::new(), weight: 1 })).collect()
    }

    #[test]
    fn replicas_are_assigned_again_only_after_an_unplanned_change() {
        let start: Vec<_> = (1..=12).map(|group| (GroupId(group), vec![NodeId(1)])).collect();
        let mut cache = ReplicaCache::default();
        let assigned = cache.assign(&nodes(4), start.clone(), 3);
        let mut present = start.clone();
        for (place, moved) in assigned.clone().into_iter().enumerate() {
            present[place] = moved;
            assert_eq!(cache.assign(&nodes(4), present.clone(), 3), assigned);
            assert_eq!(cache.present, start, "it was computed again");
        }
        let mut check = |count, present: &[(GroupId, Vec<NodeId>)], replicas| {
            let expected = assign(&nodes(count), present.to_vec(), replicas);
            assert_eq!(cache.assign(&nodes(count), present.to_vec(), replicas), expected);
            assert_eq!(cache.present, present);
        };
        check(6, &present, 3);
        check(6, &present, 5);
        present[0].1 = vec![NodeId(6)];
        check(6, &present, 5);
        check(6, &present[..11], 5);
    }
}
