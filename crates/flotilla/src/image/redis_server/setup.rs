//! The settings of `redis-server` that a cluster stores, and so are not flags of `serve`.

use flotilla_commands::acl::{self, DEFAULT_USER, Rule, UserRules};
use flotilla_protocol::databases::Limit;
use flotilla_server::Declared;
use flotilla_types::{EventClasses, Space};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) password: Option<String>,
    pub(super) acl_file: Option<PathBuf>,
    /// The name and the rules of each `user` line.
    pub(super) users: Vec<Vec<String>>,
    /// How many databases get the limit. By default, all do.
    pub(super) databases: Option<u8>,
    pub(super) bytes_max: Option<u64>,
    pub(super) is_cache: bool,
    pub(super) events: Option<String>,
}

impl Setup {
    pub(super) fn declared(&self) -> Result<Declared, String> {
        let events = self.events.as_ref().map(|letters| EventClasses::parse(letters.as_bytes()));
        let limit = self.bytes_max.map(|bytes_max| Limit { bytes_max, is_cache: self.is_cache });
        let databases = Space::databases().take(self.databases.unwrap_or(Space::DATABASES).into());
        Ok(Declared {
            users: self.read_users()?,
            limits: databases.filter_map(|database| Some((database, limit?))).collect(),
            events: events.transpose()?,
        })
    }

    /// The user `default` is missing if clients need no password.
    fn read_users(&self) -> Result<Vec<UserRules>, String> {
        let mut users = Vec::new();
        if let Some(path) = &self.acl_file {
            let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
            let parsed = text.and_then(|text| acl::parse_file(&text));
            users = parsed.map_err(|reason| format!("aclfile {}: {reason}", path.display()))?;
        }
        for words in &self.users {
            let (name, rules) = words.split_first().ok_or("user: expected a name and rules")?;
            let user = UserRules::parse(name.as_bytes(), rules);
            let user = user.map_err(|reason| format!("user {name}: {reason}"))?;
            if users.iter().any(|other| other.name == user.name) {
                return Err(format!("the user {} is declared twice", user.name));
            }
            users.push(user);
        }
        // `ACL SAVE` and `CONFIG REWRITE` write this line for a server without a password.
        users.retain(|user| !user.is_open_default());
        if let Some(user) = users.iter().find(|user| takes_any_password(user)) {
            return Err(format!(
                "user {}: nopass is not supported: replace it with >PASSWORD in the ACL file or \
                 the configuration, or delete that line",
                user.name
            ));
        }
        // As in Redis, a line for the user overrides `requirepass`.
        if let Some(password) = &self.password
            && !has_default(&users)
        {
            users.push(UserRules::requirepass(password.as_bytes()));
        }
        Ok(users)
    }
}

/// The node would refuse such a user, but only after it has created its directory.
fn takes_any_password(user: &UserRules) -> bool {
    let is_on = |rule: &Rule| match rule {
        Rule::On | Rule::Off => Some(*rule == Rule::On),
        _ => None,
    };
    let is_open = |rule: &Rule| match rule {
        Rule::NoPassword => Some(true),
        Rule::AddPassword(_) | Rule::ResetPasswords => Some(false),
        _ => None,
    };
    let last_first = || user.rules.iter().rev();
    last_first().find_map(is_on) == Some(true) && last_first().find_map(is_open) == Some(true)
}

pub(super) fn has_default(users: &[UserRules]) -> bool {
    users.iter().any(|user| user.name == DEFAULT_USER)
}
