//! Decides on requests to change users, join tokens and certificate authorities.

use super::review::{Decision, Refused, Review, json, refusal, reply};
use flotilla_control::{ControlCommand, JoinToken, User};
use flotilla_protocol::access::{Authority, Rights, TokenHash};
use flotilla_protocol::admin::{AdminAction, AdminStatus, Credentials};
use flotilla_protocol::user::UserChange;
use flotilla_types::Timestamp;
use serde_json::json;
use std::num::NonZeroU32;

const TIME_IS_UNKNOWN: &str = "the cluster does not know the time yet: try again shortly";

impl Review<'_> {
    /// Refuses a new request that would seem to revoke access, but would not.
    pub(super) fn check_revocation(&self, action: &AdminAction) -> Option<Refused> {
        let control = &self.cx.control;
        match action {
            AdminAction::DeleteUser { name } if !control.users.contains_key(name) => Some(reply(
                AdminStatus::UnknownUser,
                format!("unknown user {name}: it does not exist, or is already deleted"),
            )),
            AdminAction::RetireAuthority if control.authorities.len() < 2 => Some(refusal(
                "no rotation is in progress: it is already finished, or `flotilla cluster \
                 rotate-ca` must start it first",
            )),
            AdminAction::RetireAuthority => {
                let (_, away) = control.members().find(|(node, _)| !self.cx.is_reachable(*node))?;
                Some(refusal(format!(
                    "{} is unreachable and would keep trusting the old authority: start or remove \
                     it",
                    away.profile.name
                )))
            }
            _ => None,
        }
    }

    fn check_unused(&self, name: &str, token: TokenHash) -> Result<(), Refused> {
        let now = self.cx.time();
        // A disabled user accepts nothing, but may be enabled again.
        let has_token = |user: &User| user.token == Some(token) || user.accepts(token, now);
        match self.cx.control.users.iter().find(|(_, user)| has_token(user)) {
            Some((owner, _)) if owner != name => {
                Err(refusal(format!("user {owner} has this certificate: use one with another key")))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn decide_create_user(
        &self,
        name: &str,
        rights: &Rights,
        credentials: Credentials,
    ) -> Result<Decision, Refused> {
        self.check_unused(name, credentials.hash())?;
        let token = credentials.hash();
        let has_certificate = matches!(credentials, Credentials::Certificate(_));
        match self.cx.control.users.get(name) {
            Some(user) if user.rights == *rights && user.token == Some(token) => Ok(done(name)),
            Some(_) => Err(reply(
                AdminStatus::NameTaken,
                format!("user {name} exists: choose another name, or delete it first"),
            )),
            None => {
                let user = User { has_certificate, ..User::with_token(rights.clone(), token) };
                Ok(set(name, Some(user)))
            }
        }
    }

    fn find_user(&self, name: &str) -> Result<&User, Refused> {
        self.cx
            .control
            .users
            .get(name)
            .ok_or_else(|| reply(AdminStatus::UnknownUser, format!("unknown user {name}")))
    }

    pub(super) fn decide_update_user(
        &self,
        name: &str,
        rights: &Rights,
    ) -> Result<Decision, Refused> {
        let user = self.find_user(name)?;
        let mut rights = rights.clone();
        // A script that does not know these rules must not end them.
        if !rights.is_admin {
            if rights.commands.is_empty() {
                rights.commands.clone_from(&user.rights.commands);
            }
            rights.channels = rights.channels.or_else(|| user.rights.channels.clone());
        }
        if user.rights == rights {
            return Ok(done(name));
        }
        Ok(set(name, Some(User { rights, ..user.clone() })))
    }

    pub(super) fn decide_change_users(&self, changes: &[UserChange]) -> Result<Decision, Refused> {
        let present = |change: &UserChange| self.cx.control.users.get(&change.name);
        if changes.iter().all(|change| present(change) == change.new.as_ref()) {
            return Ok(Decision::Answer(reply(AdminStatus::Done, "{}")));
        }
        for change @ UserChange { name, old, new } in changes {
            if present(change) != old.as_ref() {
                let detail = format!("user {name} has changed meanwhile: try again");
                return Err(reply(AdminStatus::NameTaken, detail));
            }
            if let Some(token) = new.as_ref().and_then(|user| user.token) {
                self.check_unused(name, token)?;
            }
        }
        let users = changes.iter().map(|change| (change.name.clone(), change.new.clone()));
        Ok(Decision::Propose(ControlCommand::SetUsers { users: users.collect() }, Vec::new()))
    }

    pub(super) fn decide_rotate_token(
        &self,
        name: &str,
        credentials: Credentials,
        is_urgent: bool,
    ) -> Result<Decision, Refused> {
        self.check_unused(name, credentials.hash())?;
        let user = self.find_user(name)?;
        let token = credentials.hash();
        if user.token == Some(token) {
            return Ok(done(name));
        }
        let now = self.cx.settled_time();
        if now == Timestamp(0) && !is_urgent {
            return Err(refusal(TIME_IS_UNKNOWN));
        }
        let has_certificate = matches!(credentials, Credentials::Certificate(_))
            || user.has_certificate && !is_urgent;
        let mut rotated =
            User { token: Some(token), has_certificate, issuer: None, ..user.clone() };
        if is_urgent {
            rotated.previous_tokens.clear();
        } else if let Some(previous) = user.token {
            rotated.keep_previous(previous, now);
        }
        Ok(set(name, Some(rotated)))
    }

    pub(super) fn decide_join_token(
        &self,
        hash: TokenHash,
        lifetime_ms: Option<u64>,
        revokes_earlier: bool,
        nodes: Option<NonZeroU32>,
    ) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        if let Some(token) = control.join_tokens.iter().find(|token| token.hash == hash) {
            return Ok(Decision::Answer(json(
                AdminStatus::Done,
                &json!({"expires_at_ms": token.expires_at.map(|at| at.0)}),
            )));
        }
        let now = self.cx.settled_time();
        if now == Timestamp(0) && lifetime_ms.is_some() {
            return Err(refusal(TIME_IS_UNKNOWN));
        }
        let token = JoinToken {
            hash,
            expires_at: lifetime_ms.map(|lifetime| Timestamp(now.0.saturating_add(lifetime))),
        };
        let command = match nodes {
            Some(nodes) => ControlCommand::AddCountedJoinToken { token, revokes_earlier, nodes },
            None => ControlCommand::AddJoinToken { token, revokes_earlier },
        };
        Ok(Decision::Propose(command, Vec::new()))
    }

    pub(super) fn decide_add_authority(
        &self,
        authority: &Authority,
        is_successor: bool,
    ) -> Result<Decision, Refused> {
        match (self.cx.control.authorities.len(), is_successor) {
            (0, true) => {
                Err(refusal("the cluster has no certificate authority yet: try again shortly"))
            }
            (0, false) | (1, true) => Ok(Decision::Propose(
                ControlCommand::AddAuthority { authority: authority.clone(), is_successor },
                Vec::new(),
            )),
            (count, _) => Ok(authorities(count)),
        }
    }

    pub(super) fn decide_retire_authority(&self) -> Decision {
        match self.cx.control.authorities.len() {
            count @ (0 | 1) => authorities(count),
            _ => Decision::Propose(ControlCommand::RetireAuthority, Vec::new()),
        }
    }

    pub(super) fn decide_delete_user(&self, name: &str) -> Decision {
        if self.cx.control.users.contains_key(name) { set(name, None) } else { done(name) }
    }
}

fn authorities(count: usize) -> Decision {
    Decision::Answer(json(AdminStatus::Done, &json!({"authorities": count})))
}

fn done(name: &str) -> Decision {
    Decision::Answer(json(AdminStatus::Done, &json!({"name": name})))
}

fn set(name: &str, user: Option<User>) -> Decision {
    Decision::Propose(ControlCommand::SetUser { name: name.to_owned(), user }, Vec::new())
}
