//! Join tokens that admit a limited number of nodes (decision 121).
//!
//! The command that adds a node also spends the use of its token. So concurrent joins cannot exceed
//! the limit, and a refused join spends nothing. A spent token stays listed, so that a refusal can
//! name its cause.

use crate::command::{ControlAnswer, Refusal};
use crate::row::RowKey;
use crate::state::ControlState;
use crate::user::JoinToken;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::request::NodeProfile;
use flotilla_types::NodeId;
use std::num::NonZeroU32;

/// The limit of one of the cluster's join tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct JoinLimit {
    token: TokenHash,
    nodes_left: u32,
}

impl ControlState {
    /// How many more nodes a join token admits; `None` if it has no limit, or is not listed.
    pub fn nodes_left_for(&self, token: TokenHash) -> Option<u32> {
        self.join_limits.iter().find(|limit| limit.token == token).map(|limit| limit.nodes_left)
    }

    /// Whether a join of this node with this key has succeeded before.
    fn has_admitted(&self, node: NodeId, profile: &NodeProfile) -> bool {
        let key = &profile.security.public_key;
        self.nodes.get(&node).is_some_and(|record| record.profile.security.public_key == *key)
    }

    pub(super) fn apply_counted_token(
        &mut self,
        token: JoinToken,
        revokes_earlier: bool,
        nodes: NonZeroU32,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        let answer = self.apply_join_token(token, revokes_earlier, rows);
        if answer == ControlAnswer::Accepted {
            self.join_limits.push(JoinLimit { token: token.hash, nodes_left: nodes.get() });
        }
        answer
    }

    /// A new key of a member counts like a new node.
    pub(super) fn apply_counted_join(
        &mut self,
        node: NodeId,
        profile: &NodeProfile,
        replaces: Option<NodeId>,
        token: TokenHash,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        if self.has_admitted(node, profile) {
            return self.apply_add_node(node, profile, replaces, rows);
        }
        let has_use = |limit: &JoinLimit| limit.token == token && limit.nodes_left > 0;
        let place = self.join_limits.iter().position(has_use).ok_or(Refusal::JoinTokenSpent)?;
        let answer = self.apply_add_node(node, profile, replaces, rows)?;
        self.join_limits[place].nodes_left -= 1;
        rows.push(RowKey::Header);
        Ok(answer)
    }

    /// Call this after removing join tokens.
    pub(super) fn drop_unused_join_limits(&mut self) {
        let tokens = &self.join_tokens;
        self.join_limits.retain(|limit| tokens.iter().any(|token| token.hash == limit.token));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ControlCommand, Inventory};
    use bytes::Bytes;
    use flotilla_types::ClusterId;
    use std::assert_matches;

    const TOKEN: TokenHash = TokenHash([7; 32]);
    const SPENT: ControlAnswer = ControlAnswer::Refused(Refusal::JoinTokenSpent);

    fn profile(name: &str, key: &str) -> NodeProfile {
        let mut profile = NodeProfile::new(name, "h:1", "h:2");
        profile.security.public_key = key.to_owned();
        profile
    }

    fn add_token(nodes: u32) -> ControlCommand {
        ControlCommand::AddCountedJoinToken {
            token: JoinToken { hash: TOKEN, expires_at: None },
            revokes_earlier: false,
            nodes: NonZeroU32::new(nodes).unwrap(),
        }
    }

    fn cluster(nodes: u32) -> ControlState {
        let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile("n1", "k1"), 1, 3);
        state.apply(&add_token(nodes));
        state
    }

    fn join(state: &mut ControlState, node: u64, name: &str, key: &str) -> ControlAnswer {
        let command = ControlCommand::AddCountedNode {
            node: NodeId(node),
            profile: profile(name, key),
            replaces: None,
            token: TOKEN,
        };
        state.apply(&command).answer
    }

    #[test]
    fn only_a_new_node_or_key_spends_a_use() {
        let mut state = cluster(3);
        assert_matches!(join(&mut state, 2, "n1", "k2"), ControlAnswer::Refused(_), "name taken");
        assert_eq!(state.nodes_left_for(TOKEN), Some(3));
        for (node, name, key, left) in [(2, "n2", "k2", 2), (2, "n2", "new", 1), (3, "n3", "k3", 0)]
        {
            for _ in 0..2 {
                assert_eq!(join(&mut state, node, name, key), ControlAnswer::Accepted);
                assert_eq!(state.nodes_left_for(TOKEN), Some(left));
            }
        }
    }

    #[test]
    fn spent_token_changes_nothing() {
        let mut state = cluster(1);
        join(&mut state, 2, "n2", "k2");
        let before = state.clone();
        assert_eq!(state.apply(&add_token(1)).answer, ControlAnswer::Unchanged);
        assert_eq!(join(&mut state, 3, "n3", "k3"), SPENT);
        assert_eq!(join(&mut state, 2, "n2", "other"), SPENT);
        assert_eq!(state, before);
    }

    #[test]
    fn limit_ends_with_its_token() {
        let mut state = cluster(2);
        let token = JoinToken { hash: TokenHash([8; 32]), expires_at: None };
        state.apply(&ControlCommand::AddJoinToken { token, revokes_earlier: true });
        assert_eq!((state.join_limits.len(), state.nodes_left_for(token.hash)), (0, None));
        assert_eq!(join(&mut state, 2, "n2", "k2"), SPENT, "it was proposed before");
    }

    #[test]
    fn limits_and_their_commands_keep_their_bytes() {
        let state = cluster(2);
        let earlier = ControlState { join_limits: Vec::new(), ..state.clone() }.encode();
        assert_eq!(earlier[0], 4);
        let unset_fields = [0; 25];
        let limits = [&[1, 0, 0, 0][..], &[7; 32], &[2, 0, 0, 0]].concat();
        let expected = Bytes::from([&[8][..], &earlier[1..], &unset_fields, &limits].concat());
        assert_eq!(state.encode(), expected);
        assert_eq!(ControlState::decode(expected).as_ref(), Ok(&state));
        let rows = state.row_keys().map(|key| (key, state.encode_row(key).unwrap()));
        assert_eq!(ControlState::from_rows(rows).as_ref(), Ok(&state));
        let inventory =
            Inventory { reaches: vec![], control: state, under_way: vec![], replicas: vec![] };
        assert_eq!(Inventory::decode(inventory.encode()), Ok(inventory));

        assert_eq!(add_token(2).encode(), [&[3, 34][..], &[7; 32], &[0, 0, 2, 0, 0, 0]].concat());
        let (node, profile) = (NodeId(2), profile("n2", "k2"));
        let plain = ControlCommand::AddNode { node, profile: profile.clone(), replaces: None };
        let counted =
            ControlCommand::AddCountedNode { node, profile, replaces: None, token: TOKEN };
        assert_eq!(counted.encode(), [&[3, 35][..], &plain.encode()[2..], &[7; 32]].concat());
    }
}
