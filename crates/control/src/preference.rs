//! The nodes that should lead the shards: those that `cluster prefer-leaders` names, and the chosen
//! node of a compact cluster.
//!
//! The setting stores names, so it also covers a node that replaces another one or joins a zone
//! later. It moves no replica: a shard without a healthy voter on a named node is led as without
//! the setting.
//!
//! In a compact cluster, no two nodes have the same rank. So the planner, the elections and the
//! Sentinels agree on one node, and on its successor. The successor then becomes the chosen node,
//! and ranks before the one that has failed.

use crate::{ControlAnswer, ControlState, Observed, RowKey};
use flotilla_types::{GroupId, Member, NodeId};
use std::cmp::Reverse;

impl ControlState {
    /// The lowest rank is the best. `None` if the node is draining or has a verdict, or if nothing
    /// speaks for it.
    pub fn leader_rank(&self, node: NodeId) -> Option<usize> {
        let Some(leading) = self.leading_group() else { return self.named_rank(node) };
        if !self.may_lead(node) {
            return None;
        }
        let record = self.groups.get(&leading)?;
        let order = |node: NodeId| {
            let is_chosen = record.preferred_leader == Some(node);
            let weight = self.nodes[&node].profile.weight;
            let named = self.named_rank(node).unwrap_or(usize::MAX);
            (named, !is_chosen, !record.has_voter_on(node), Reverse(weight), node)
        };
        let own = order(node);
        Some(self.members().filter(|(other, _)| order(*other) < own).count())
    }

    /// The first place in `prefer-leaders` that has the node or its zone.
    fn named_rank(&self, node: NodeId) -> Option<usize> {
        let profile = &self.nodes.get(&node)?.profile;
        let mut names = self.leader_preference.iter();
        let rank = names.position(|name| *name == profile.name || *name == profile.zone)?;
        self.may_lead(node).then_some(rank)
    }

    fn may_lead(&self, node: NodeId) -> bool {
        self.is_active(node) && !self.verdicts.avoids(node)
    }

    /// Those of the nodes that share the best rank. `None` if none has a rank.
    pub fn most_preferred(
        &self,
        nodes: impl Iterator<Item = NodeId> + Clone,
    ) -> Option<Vec<NodeId>> {
        if self.leader_preference.is_empty() && !self.is_compact() {
            return None;
        }
        best_by(nodes, |node| self.leader_rank(node))
    }

    /// The nodes of which one must lead the group. `None` if any voter may.
    pub fn preferred_voters(&self, group: GroupId, observed: &Observed) -> Option<Vec<NodeId>> {
        // No client waits for the control group.
        if group == GroupId::CONTROL {
            return None;
        }
        let healthy = self.healthy_voters(group, observed);
        if !self.is_compact() {
            return self.most_preferred(healthy);
        }
        // A node that returns before it counts as down must not get the leaderships back, because
        // its clients have left too.
        let leader = observed.groups.get(&group).map(|report| report.leader);
        let is_steady = |node: &NodeId| leader == Some(*node) || !observed.unsteady.contains(node);
        self.most_preferred(healthy.filter(is_steady)).or_else(|| {
            // Spreading the leaders would not help a cluster whose nodes are all unfit.
            let voters = self.groups.get(&group)?.voters.iter();
            let intact = voters.filter(|voter| observed.is_intact(group, voter));
            self.most_preferred(intact.map(|voter| voter.node))
        })
    }

    /// The nodes of which one must lead the group by `prefer-leaders` alone.
    pub fn named_voters(&self, group: GroupId, observed: &Observed) -> Option<Vec<NodeId>> {
        best_by(self.healthy_voters(group, observed), |node| self.named_rank(node))
    }

    fn healthy_voters(
        &self,
        group: GroupId,
        observed: &Observed,
    ) -> impl Iterator<Item = NodeId> + Clone {
        let is_healthy = move |voter: &&Member| {
            observed.is_intact(group, voter) && !observed.degraded.contains(&voter.node)
        };
        let voters = self.groups.get(&group).into_iter().flat_map(|record| &record.voters);
        voters.filter(is_healthy).map(|voter| voter.node)
    }

    pub(super) fn apply_preference(
        &mut self,
        names: &[String],
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        if self.leader_preference == names {
            return ControlAnswer::Unchanged;
        }
        self.leader_preference = names.to_vec();
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }
}

fn best_by(
    nodes: impl Iterator<Item = NodeId> + Clone,
    rank: impl Fn(NodeId) -> Option<usize>,
) -> Option<Vec<NodeId>> {
    let best = nodes.clone().filter_map(&rank).min()?;
    Some(nodes.filter(|node| rank(*node) == Some(best)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ControlCommand, Inventory, NodeHealth};
    use flotilla_protocol::admin::AdminAction;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_types::{ClusterId, ReplicaKey};

    const NAMES: &[u8] = b"\x01\0\0\0\x02\0\0\0n1";

    fn preferring_n1() -> ControlState {
        let profile = NodeProfile::new("n1", "", "h:1");
        let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile, 1, 1);
        let command = [b"\x03\x1c", NAMES].concat();
        state.apply(&ControlCommand::decode(command.into()).expect("a command"));
        state
    }

    /// Later releases must read these bytes.
    #[test]
    fn preference_keeps_its_bytes() {
        let state = preferring_n1();
        let action = AdminAction::PreferLeaders { names: state.leader_preference.clone() };
        assert_eq!(borsh::to_vec(&action).unwrap(), [b"\x14", NAMES].concat());

        let plain = ControlState { leader_preference: Vec::new(), ..state.clone() };
        assert_eq!(plain.encode()[0], 4);
        let stored = [b"\x06", &plain.encode()[1..], &[0; 8], NAMES, &[0; 12]].concat();
        assert_eq!(state.encode(), stored);
        let rows = state.row_keys().map(|key| (key, state.encode_row(key).unwrap()));
        assert_eq!(ControlState::from_rows(rows).unwrap(), state);

        let [plain, inventory] = [plain, state].map(|control| Inventory {
            control,
            reaches: vec![],
            under_way: vec![],
            replicas: vec![],
        });
        let sent = [b"\x05", &plain.encode()[1..], &[0; 12], NAMES, &[0; 12]].concat();
        assert_eq!(inventory.encode(), sent);
        assert_eq!(Inventory::decode(sent.into()).unwrap(), inventory);
    }

    #[test]
    fn only_healthy_voters_of_shards_are_preferred() {
        let state = preferring_n1();
        let group = GroupId(1);
        let Member { node, replica } = state.groups[&group].voters[0];
        let up = Observed { nodes: [(node, NodeHealth::Up)].into(), ..Observed::default() };
        assert_eq!(state.preferred_voters(group, &up), Some(vec![node]));
        assert_eq!(state.preferred_voters(GroupId::CONTROL, &up), None);
        for observed in [
            Observed::default(),
            Observed { degraded: [node].into(), ..up.clone() },
            Observed { unsure: [(group, node)].into(), ..up.clone() },
            Observed { damaged: [ReplicaKey { group, replica }].into(), ..up },
        ] {
            assert_eq!(state.preferred_voters(group, &observed), None);
        }
    }
}
