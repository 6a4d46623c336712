//! The users of the cluster, its certificate authority, and the tokens that admit nodes.

use crate::command::{ControlAnswer, Refusal};
use crate::row::RowKey;
use crate::state::ControlState;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::access::{Authority, TokenHash};
use flotilla_protocol::request::JoinRequest;
pub use flotilla_protocol::user::User;
use flotilla_types::Timestamp;

const USERS_MAX: usize = 1_000;
/// A new token replaces the oldest one.
const JOIN_TOKENS_MAX: usize = 100;

/// Admits new nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct JoinToken {
    pub hash: TokenHash,
    /// `None`: never.
    pub expires_at: Option<Timestamp>,
}

impl ControlState {
    /// The user with this token, and its name.
    pub fn user_of(&self, token: TokenHash, now: Timestamp) -> Option<(&str, &User)> {
        self.users
            .iter()
            .find(|(_, user)| user.accepts(token, now))
            .map(|(name, user)| (name.as_str(), user))
    }

    /// Whether a request to change the cluster is allowed. Without a token, it comes from a node
    /// that requires none.
    pub fn is_admin(&self, token: Option<TokenHash>, now: Timestamp) -> bool {
        token.is_none_or(|token| {
            self.user_of(token, now).is_some_and(|(_, user)| user.rights.is_admin)
        })
    }

    /// Whether a join token is still valid; `None` if the cluster does not list it. `now` is 0
    /// while the time is not known.
    pub fn accepts_join_token(&self, hash: TokenHash, now: Timestamp) -> Option<bool> {
        let token = self.join_tokens.iter().find(|token| token.hash == hash)?;
        Some(token.expires_at.is_none_or(|at| now != Timestamp(0) && now < at))
    }

    /// The tokens with a deadline, including those that have expired.
    pub fn expiring_tokens(&self) -> impl Iterator<Item = TokenHash> {
        let replaced = self.users.values().flat_map(|user| &user.previous_tokens);
        let for_joins = self.join_tokens.iter().filter(|token| token.expires_at.is_some());
        replaced.map(|(hash, _)| *hash).chain(for_joins.map(|token| token.hash))
    }

    /// Whether a node may join, or report its new addresses. A member that proved its key has no
    /// token.
    pub fn may_join(&self, join: &JoinRequest, now: Timestamp) -> bool {
        self.is_admin(join.token, now)
            || join.token.is_some_and(|token| self.accepts_join_token(token, now) == Some(true))
    }

    pub(super) fn apply_join_token(
        &mut self,
        token: JoinToken,
        revokes_earlier: bool,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        if self.join_tokens.contains(&token) {
            return ControlAnswer::Unchanged;
        }
        if revokes_earlier {
            self.join_tokens.clear();
        } else if self.join_tokens.len() >= JOIN_TOKENS_MAX {
            self.join_tokens.remove(0);
        }
        self.drop_unused_join_limits();
        self.join_tokens.push(token);
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    /// Changes all users or none. `None` deletes one.
    pub(super) fn apply_set_users(
        &mut self,
        changes: &[(String, Option<User>)],
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let mut users = self.users.clone();
        for (name, user) in changes {
            match user {
                Some(user) => users.insert(name.clone(), user.clone()),
                None => users.remove(name),
            };
        }
        if users == self.users {
            return Ok(ControlAnswer::Unchanged);
        }
        if users.len() > USERS_MAX {
            return Err(Refusal::TooManyUsers);
        }
        self.users = users;
        rows.push(RowKey::Users);
        Ok(ControlAnswer::Accepted)
    }

    /// Several nodes may create an authority at the same time. The first one stays.
    pub(super) fn apply_add_authority(
        &mut self,
        authority: &Authority,
        is_successor: bool,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        if self.authorities.len() != usize::from(is_successor) {
            return ControlAnswer::Unchanged;
        }
        self.authorities.push(authority.clone());
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    pub(super) fn apply_retire_authority(&mut self, rows: &mut Vec<RowKey>) -> ControlAnswer {
        if self.authorities.len() < 2 {
            return ControlAnswer::Unchanged;
        }
        self.authorities.remove(0);
        self.join_tokens.clear();
        self.drop_unused_join_limits();
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_types::{ClusterId, NodeId};

    #[test]
    fn expired_join_token_admits_no_node() {
        let profile = |key: &str| {
            let mut profile = NodeProfile::new("n1", "h:1", "h:2");
            profile.security.public_key = key.to_owned();
            profile
        };
        let mut control = ControlState::genesis(ClusterId(1), NodeId(1), profile("k1"), 1, 1);
        let [hash, other] = [1, 2].map(|byte| TokenHash([byte; 32]));
        control.apply_join_token(
            JoinToken { hash, expires_at: Some(Timestamp(10)) },
            false,
            &mut Vec::new(),
        );
        let may_join = |node, key, token, now| {
            control.may_join(
                &JoinRequest { id: NodeId(node), profile: profile(key), replace: false, token },
                Timestamp(now),
            )
        };
        assert!(
            may_join(2, "k2", Some(hash), 9)
                && !may_join(2, "k2", Some(hash), 10)
                && !may_join(2, "k2", Some(other), 9)
        );
        assert!(!may_join(1, "k1", Some(hash), 10), "anyone can know the public key of a member");
        assert!(!may_join(2, "k2", Some(hash), 0), "the time is not known");
    }
}
