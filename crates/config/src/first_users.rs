//! `--first-users`: the users with which a cluster is created.

use crate::file::read_secret;
use crate::{ConfigError, check_name};
use bytes::Bytes;
use flotilla_api::Token;
use flotilla_control::User;
use flotilla_protocol::access::{Rights, TokenHash};
use std::collections::BTreeMap;

const SETTING: &str = "--first-users";
const TOKEN_FORM: &str = "expected a token of ft_own_ and 40 to 128 random letters or digits, \
                          such as ft_own_$(openssl rand -hex 24)";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirstUsers {
    by_name: BTreeMap<String, User>,
    /// Only the start that creates the cluster needs the files of the tokens.
    unreadable: Option<ConfigError>,
}

impl FirstUsers {
    pub fn for_new_cluster(&self) -> Result<BTreeMap<String, User>, ConfigError> {
        match &self.unreadable {
            Some(error) => Err(error.clone()),
            None => Ok(self.by_name.clone()),
        }
    }

    /// The users that the cluster has with another token. A deleted user is not among them.
    pub fn outdated(&self, users: &BTreeMap<String, User>) -> Vec<&str> {
        let differs = |(name, given): &(&String, &User)| {
            users.get(*name).is_some_and(|user| user.token != given.token)
        };
        self.by_name.iter().filter(differs).map(|(name, _)| name.as_str()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }
}

/// Errors name an entry by its number, because any part of it may be a misplaced token.
pub(super) fn read(entries: &[String]) -> Result<FirstUsers, ConfigError> {
    let mut users = FirstUsers::default();
    let lines = entries.iter().flat_map(|entry| entry.lines()).map(str::trim);
    for (index, entry) in lines.filter(|line| !line.is_empty()).enumerate() {
        let invalid = |reason: &str| ConfigError::Secret {
            setting: SETTING,
            reason: format!("entry {}: {reason}", index + 1),
        };
        if entry.starts_with('@') {
            return Err(invalid("only a token can be in a file: write NAME:ROLE:@FILE"));
        }
        let [name, role, token] = entry.splitn(3, ':').collect::<Vec<_>>()[..] else {
            return Err(invalid("expected NAME:ROLE:TOKEN"));
        };
        let rights =
            rights_of(role).ok_or_else(|| invalid("expected the role admin, data or metrics"))?;
        match read_secret(token) {
            Ok(token) => add(&mut users.by_name, name, rights, &token).map_err(invalid)?,
            Err(reason) => users.unreadable = Some(invalid(&reason)),
        }
    }
    Ok(users)
}

fn add(
    users: &mut BTreeMap<String, User>,
    name: &str,
    rights: Rights,
    token: &str,
) -> Result<(), &'static str> {
    check_name(SETTING, name)
        .map_err(|_| "expected a name of 1 to 63 letters, digits, '-', '_' or '.'")?;
    let token = Token::parse(token).ok().filter(|token| !token.is_for_join());
    let token = TokenHash(token.ok_or(TOKEN_FORM)?.sha256());
    if users.contains_key(name) || users.values().any(|user| user.token == Some(token)) {
        return Err("an earlier entry has the same name or token");
    }
    users.insert(name.to_owned(), User::with_token(rights, token));
    Ok(())
}

fn rights_of(role: &str) -> Option<Rights> {
    let all_keys = || vec![Bytes::new()];
    match role {
        "admin" => Some(Rights::ADMIN),
        "data" => Some(Rights { read: all_keys(), write: all_keys(), ..Rights::default() }),
        "metrics" => Some(Rights::default()),
        _ => None,
    }
}
