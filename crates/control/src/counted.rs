//! The nodes that count wherever a rule needs most nodes (decision 96).

use crate::group::GroupRecord;
use crate::state::ControlState;
use flotilla_types::{IdSet, NodeId};

impl ControlState {
    /// The members that have a replica, or are to get one. A dead member stops counting when its
    /// repair has ended. This follows from committed state, so a part of the cluster cannot become
    /// a majority by losing sight of the others. It may iterate over all groups.
    pub fn counted_nodes(&self) -> IdSet<NodeId> {
        let mut unseen: IdSet<NodeId> = self.members().map(|(node, _)| node).collect();
        for replica in self.groups.values().flat_map(|record| record.all()) {
            unseen.remove(&replica.node);
            if unseen.is_empty() {
                break;
            }
        }
        self.members().map(|(node, _)| node).filter(|node| !unseen.contains(node)).collect()
    }

    /// Whether the selected nodes have most voters of every group, so that no group can serve
    /// without them.
    pub fn has_all_quorums(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        self.groups.values().all(|record| record.has_quorum(&is_selected))
    }
}

impl GroupRecord {
    pub fn has_quorum(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        let selected = self.voters.iter().filter(|voter| is_selected(voter.node));
        2 * selected.count() > self.voters.len()
    }
}
