//! Changes the passwords and the rules of users, for HTTP, the `ACL` commands and start-up.
//!
//! A password needs a slow hash with its user's salt, which the control group's leader has no time
//! for. So this node computes the new users from its copy, and the leader stores them if that copy
//! was current.

use crate::Users;
use crate::access::NO_PASSWORD;
use crate::passwords::{PasswordChecker, new_salt};
use flotilla_commands::acl::{self, DEFAULT_USER, PasswordDigest, Rule, UserRules};
use flotilla_gateway::{Gateway, Retry, requests};
use flotilla_network::tls::hash_of_issuer;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::admin::{AdminAction, AdminRequest, AdminStatus};
use flotilla_protocol::call::{Question, Topic};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::user::{Issuer, Passwords, User, UserChange};
use flotilla_types::{Feature, Timestamp};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

pub const PASSWORDS_MAX: usize = 16;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a change waits until all nodes have it.
const SPREAD_TIME_MAX: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(5);
const MAY_HAVE_TOKEN: &str = "it has or had a client certificate, so 'resetpass', 'reset' and \
                              'nopass' could leave a token valid: first replace its credentials \
                              with `flotilla user rotate --now`";

pub struct UserEditor<'a> {
    pub node: &'a dyn Gateway,
    pub users: &'a dyn Users,
    pub passwords: &'a PasswordChecker,
    /// The administrator's token, which the leader checks again.
    pub token: Option<TokenHash>,
}

pub enum Edit {
    /// `ACL SETUSER`.
    Change(UserRules),
    /// A line of an ACL file: the user gets exactly these passwords and rules.
    Replace(UserRules),
    /// The same, unless it would change an existing user.
    Create(UserRules),
    /// A new user, who gets the password too.
    Insert {
        name: String,
        user: Box<User>,
        password: Option<PasswordDigest>,
    },
    /// Rules for the passwords of an existing user, who keeps its token.
    Passwords {
        rules: UserRules,
        is_urgent: bool,
    },
    /// Replaces the token of an existing user.
    Issuer {
        name: String,
        issuer: Issuer,
        is_urgent: bool,
    },
    Delete(String),
}

#[derive(Debug, thiserror::Error)]
pub enum EditError {
    #[error("user {name}: {reason}")]
    Invalid { name: String, reason: String },
    #[error("unknown user {0}")]
    UnknownUser(String),
    #[error("user {0} exists: choose another name, or delete it first")]
    Exists(String),
    /// The copy of this node was out of date.
    #[error("{0}")]
    Stale(String),
    #[error("{0}")]
    Refused(String),
    #[error("{}", .0.detail)]
    Failed(Failure),
    #[error("cannot hash a password: {0}")]
    Hash(#[from] io::Error),
}

impl EditError {
    pub fn is_temporary(&self) -> bool {
        match self {
            EditError::Failed(failure) => failure.reason != FailureReason::Forbidden,
            error => matches!(error, EditError::Stale(_)),
        }
    }
}

impl Edit {
    fn name(&self) -> &String {
        match self {
            Edit::Change(rules)
            | Edit::Replace(rules)
            | Edit::Create(rules)
            | Edit::Passwords { rules, .. } => &rules.name,
            Edit::Insert { name, .. } | Edit::Issuer { name, .. } | Edit::Delete(name) => name,
        }
    }
}

impl UserEditor<'_> {
    /// Makes all edits or none, and returns how many users have changed.
    ///
    /// # Errors
    /// If an edit is refused, or the cluster does not answer.
    pub async fn apply(&self, edits: &[Edit]) -> Result<usize, EditError> {
        if !self.node.allows(Feature::UserRules) {
            return Err(EditError::Refused(Feature::UserRules.refusal("this change of users")));
        }
        let is_temporary = |error: &EditError| matches!(error, EditError::Stale(_));
        let retry = Retry { is_temporary, pause: PAUSE, until: self.node.now() + REQUEST_TIME_MAX };
        let changes = retry.run(self.node, async || self.try_apply(edits).await).await?;
        self.wait_until_all_have(&changes).await;
        Ok(changes.iter().filter(|change| change.old != change.new).count())
    }

    async fn try_apply(&self, edits: &[Edit]) -> Result<Vec<UserChange>, EditError> {
        let users = self.users.users();
        let mut by_name = BTreeMap::new();
        for edit in edits {
            let old = users.get(edit.name());
            let new = self.edited(old, edit).await?;
            by_name.insert(
                edit.name(),
                UserChange { name: edit.name().clone(), old: old.cloned(), new },
            );
        }
        let changes = Vec::from_iter(by_name.into_values());
        let action = AdminAction::ChangeUsers { changes: changes.clone() };
        let request = requests::admin(AdminRequest { action, dry_run: false, token: self.token });
        let reply = request.send(self.node, REQUEST_TIME_MAX).await.map_err(EditError::Failed)?;
        let detail = String::from_utf8_lossy(&reply.body).into_owned();
        match reply.status {
            AdminStatus::Done => Ok(changes),
            AdminStatus::NameTaken => Err(EditError::Stale(detail)),
            _ => Err(EditError::Refused(detail)),
        }
    }

    async fn edited(&self, old: Option<&User>, edit: &Edit) -> Result<Option<User>, EditError> {
        let name = edit.name();
        let existing = || old.cloned().ok_or_else(|| EditError::UnknownUser(name.clone()));
        let salt = old.and_then(|old| old.passwords.as_ref()).map(|passwords| passwords.salt);
        let no_passwords = salt.map(|salt| Passwords { salt, hashes: Vec::new() });
        let mut new = match edit {
            Edit::Delete(_) => return Ok(None),
            // Redis begins with this user.
            Edit::Change(UserRules { rules, .. }) if old.is_none() && name == DEFAULT_USER => {
                let rules = [&UserRules::open_default().rules[..], rules].concat();
                self.with_rules(name, None, None, &rules).await?
            }
            Edit::Change(UserRules { rules, .. }) => {
                let mut new = self.with_rules(name, old, None, rules).await?;
                self.keep_connections(old, &mut new);
                new
            }
            Edit::Replace(UserRules { rules, .. }) | Edit::Create(UserRules { rules, .. }) => {
                self.with_rules(name, None, no_passwords, rules).await?
            }
            Edit::Insert { user, password, .. } => {
                let mut new = User::clone(user);
                if let Some(password) = password {
                    new.passwords = no_passwords;
                    self.set_passwords(name, &mut new, &[Rule::AddPassword(*password)]).await?;
                }
                new
            }
            Edit::Passwords { rules, is_urgent } => {
                let mut new = existing()?;
                self.set_passwords(name, &mut new, &rules.rules).await?;
                if *is_urgent {
                    new.previous_tokens.clear();
                } else {
                    self.keep_connections(old, &mut new);
                }
                new
            }
            Edit::Issuer { issuer, is_urgent, .. } => {
                let mut new = existing()?;
                let token = hash_of_issuer(issuer);
                let previous = new.token.replace(token).filter(|previous| *previous != token);
                new.has_certificate = true;
                new.issuer = Some(issuer.clone());
                if *is_urgent {
                    new.previous_tokens.clear();
                } else if let Some(previous) = previous {
                    self.keep_previous(&mut new, previous);
                }
                new
            }
        };
        if let (Some(old), Edit::Create(_) | Edit::Insert { .. }) = (old, edit) {
            new.previous_tokens.clone_from(&old.previous_tokens);
            return if *old == new { Ok(Some(new)) } else { Err(EditError::Exists(name.clone())) };
        }
        if old.is_none() && name == DEFAULT_USER && new.passwords.is_some() {
            self.keep_previous(&mut new, NO_PASSWORD);
        }
        // Connections that `off` has logged out must not return with `on`.
        if new.is_disabled || old.is_some_and(|old| old.is_disabled) {
            new.previous_tokens.clear();
        }
        Ok(Some(new))
    }

    /// A new user begins with `passwords`, which has only the salt.
    async fn with_rules(
        &self,
        name: &str,
        old: Option<&User>,
        passwords: Option<Passwords>,
        rules: &[Rule],
    ) -> Result<User, EditError> {
        let rights = acl::apply(old.map(|old| &old.rights), rules);
        let mut user =
            old.cloned().unwrap_or(User { passwords, is_disabled: true, ..User::default() });
        user.rights = rights.map_err(|reason| invalid(name, reason))?;
        let mut takes_any_password = false;
        let mut password_rules = Vec::new();
        for rule in rules {
            let ends_all = matches!(rule, Rule::ResetPasswords | Rule::NoPassword);
            if ends_all && user.token.is_some() {
                // After a rotation from a certificate to a token, `has_certificate` stays set.
                if user.has_certificate && user.issuer.is_none() {
                    return Err(invalid(name, MAY_HAVE_TOKEN));
                }
                user.previous_tokens.clear();
            }
            // For a Redis client, a token is one of its passwords.
            let token = user.token.filter(|_| !user.has_certificate);
            let ends_token = match rule {
                Rule::RemovePassword(digest) => token == Some(TokenHash(digest.0)),
                _ => token.is_some() && ends_all,
            };
            if ends_token {
                user.token = None;
                user.previous_tokens.clear();
            }
            match rule {
                Rule::On | Rule::Off => user.is_disabled = *rule == Rule::Off,
                Rule::RemovePassword(_) if ends_token => {}
                Rule::RemovePassword(_) => password_rules.push(rule.clone()),
                Rule::AddPassword(_) | Rule::ResetPasswords | Rule::NoPassword => {
                    takes_any_password = *rule == Rule::NoPassword;
                    password_rules.push(rule.clone());
                }
                _ => {}
            }
        }
        if takes_any_password && !user.is_disabled {
            let reason = "the rule 'nopass' is not supported: give this user a password, or turn \
                          it off";
            return Err(invalid(name, reason));
        }
        self.set_passwords(name, &mut user, &password_rules).await?;
        Ok(user)
    }

    async fn set_passwords(
        &self,
        name: &str,
        user: &mut User,
        rules: &[Rule],
    ) -> Result<(), EditError> {
        let Passwords { salt, mut hashes } = match user.passwords.take() {
            Some(passwords) => passwords,
            None => Passwords { salt: new_salt()?, hashes: Vec::new() },
        };
        for rule in rules {
            match rule {
                Rule::AddPassword(digest) => {
                    let hash = self.passwords.hash(*digest, salt).await?;
                    if !hashes.contains(&hash) {
                        hashes.push(hash);
                    }
                    if hashes.len() > PASSWORDS_MAX {
                        return Err(invalid(
                            name,
                            format!("it can have {PASSWORDS_MAX} passwords"),
                        ));
                    }
                }
                Rule::RemovePassword(digest) => {
                    // `ACL GETUSER` shows the slow hashes, so a client may name one of those.
                    let named = [self.passwords.hash(*digest, salt).await?, TokenHash(digest.0)];
                    let Some(place) = hashes.iter().position(|hash| named.contains(hash)) else {
                        return Err(invalid(name, "the password to remove does not exist"));
                    };
                    hashes.remove(place);
                }
                Rule::ResetPasswords | Rule::NoPassword => hashes.clear(),
                _ => {}
            }
        }
        user.previous_tokens.retain(|(previous, _)| !hashes.contains(previous));
        user.passwords = (!hashes.is_empty()).then_some(Passwords { salt, hashes });
        Ok(())
    }

    /// In Redis, a rotation does not disturb the connections that have logged in. No new login
    /// leads to the hash of a removed password, so only those connections have it.
    fn keep_connections(&self, old: Option<&User>, new: &mut User) {
        for hash in old.map_or(&[][..], User::password_hashes) {
            if !new.password_hashes().contains(hash) {
                self.keep_previous(new, *hash);
            }
        }
    }

    fn keep_previous(&self, user: &mut User, token: TokenHash) {
        let now = self.node.agreed_time();
        if now != Timestamp(0) {
            user.keep_previous(token, now);
        }
    }

    /// The next login may arrive at any node. One that stays silent gets the change later.
    async fn wait_until_all_have(&self, changes: &[UserChange]) {
        let ask = async || {
            let users = self.users.users();
            let is_old = |change: &UserChange| {
                change.old != change.new && users.get(&change.name) == change.old.as_ref()
            };
            if changes.iter().any(is_old) {
                return Err(());
            }
            let own = self.users.epoch();
            let question = Question { topic: Topic::Epoch, body: bytes::Bytes::new() };
            let answers = requests::ask_all_nodes(question).send(self.node, SPREAD_TIME_MAX).await;
            let bodies = answers.map_err(drop)?.bodies;
            let mut epochs = bodies.iter().filter_map(|(_, body)| body[..].try_into().ok());
            if epochs.all(|epoch| u64::from_le_bytes(epoch) >= own) { Ok(()) } else { Err(()) }
        };
        let until = self.node.now() + SPREAD_TIME_MAX;
        let _ = Retry { is_temporary: |()| true, pause: PAUSE, until }.run(self.node, ask).await;
    }
}

fn invalid(name: &str, reason: impl Into<String>) -> EditError {
    EditError::Invalid { name: name.to_owned(), reason: reason.into() }
}
