//! The setting of `cluster prefer-leaders`: the nodes or zones that should lead the shards.
//!
//! It stores names, so it also covers a node that replaces another one or joins a zone later. It
//! moves no replica: a shard without a healthy voter on a named node is led as without the setting.

use crate::{ControlAnswer, ControlState, Observed, RowKey};
use flotilla_types::{GroupId, Member, NodeId, ReplicaKey};

impl ControlState {
    /// The first place in the setting that has the node or its zone. `None` also if the node is
    /// draining or has a verdict.
    pub fn leader_rank(&self, node: NodeId) -> Option<usize> {
        let profile = &self.nodes.get(&node)?.profile;
        let mut names = self.leader_preference.iter();
        let rank = names.position(|name| *name == profile.name || *name == profile.zone)?;
        (self.is_active(node) && !self.verdicts.avoids(node)).then_some(rank)
    }

    /// Those of the nodes that share the best rank. `None` if none has a rank.
    pub fn most_preferred(
        &self,
        nodes: impl Iterator<Item = NodeId> + Clone,
    ) -> Option<Vec<NodeId>> {
        if self.leader_preference.is_empty() {
            return None;
        }
        let best = nodes.clone().filter_map(|node| self.leader_rank(node)).min()?;
        Some(nodes.filter(|node| self.leader_rank(*node) == Some(best)).collect())
    }

    /// The nodes of which one must lead the group. `None` if the setting leaves that open.
    pub fn preferred_voters(&self, group: GroupId, observed: &Observed) -> Option<Vec<NodeId>> {
        // No client waits for the control group.
        if group == GroupId::CONTROL {
            return None;
        }
        let is_healthy = |voter: &&Member| {
            observed.can_vote(group, voter.node)
                && !observed.degraded.contains(&voter.node)
                && !observed.damaged.contains(&ReplicaKey { group, replica: voter.replica })
        };
        let healthy = self.groups.get(&group)?.voters.iter().filter(is_healthy);
        self.most_preferred(healthy.map(|voter| voter.node))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ControlCommand, Inventory, NodeHealth};
    use flotilla_protocol::admin::AdminAction;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_types::ClusterId;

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
