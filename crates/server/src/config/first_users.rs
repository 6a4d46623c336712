//! `--first-users`: the users with which a cluster is created.

use super::file::read_secret;
use super::{ConfigError, check_name};
use bytes::Bytes;
use flotilla_api::Token;
use flotilla_node::control::User;
use flotilla_protocol::access::{Rights, TokenHash};
use std::collections::BTreeMap;

const SETTING: &str = "--first-users";
const TOKEN_FORM: &str = "expected a token of ft_own_ and 40 to 128 random letters or digits, \
                          such as ft_own_$(openssl rand -hex 24)";

/// By name.
pub type FirstUsers = BTreeMap<String, User>;

/// Errors name an entry by its number, because any part of it may be a misplaced token.
pub(super) fn read(entries: &[String]) -> Result<FirstUsers, ConfigError> {
    let mut users = FirstUsers::new();
    for (index, entry) in entries.iter().enumerate() {
        add(&mut users, entry.trim()).map_err(|reason| ConfigError::Secret {
            setting: SETTING,
            reason: format!("entry {}: {reason}", index + 1),
        })?;
    }
    Ok(users)
}

fn add(users: &mut FirstUsers, entry: &str) -> Result<(), String> {
    let [name, role, token] = entry.splitn(3, ':').collect::<Vec<_>>()[..] else {
        return Err("expected NAME:ROLE:TOKEN".to_owned());
    };
    check_name(SETTING, name)
        .map_err(|_| "expected a name of 1 to 63 letters, digits, '-', '_' or '.'")?;
    let rights = rights_of(role).ok_or("expected the role admin, data or metrics")?;
    let token = Token::parse(&read_secret(token)?).ok().filter(|token| !token.is_for_join());
    let token = TokenHash(token.ok_or(TOKEN_FORM)?.sha256());
    if users.contains_key(name) || users.values().any(|user| user.token == token) {
        return Err("an earlier entry has the same name or token".to_owned());
    }
    let user = User { rights, token, previous_tokens: Vec::new(), has_certificate: false };
    users.insert(name.to_owned(), user);
    Ok(())
}

fn rights_of(role: &str) -> Option<Rights> {
    let all_keys = || vec![Bytes::new()];
    match role {
        "admin" => Some(Rights::ADMIN),
        "data" => Some(Rights { is_admin: false, read: all_keys(), write: all_keys() }),
        "metrics" => Some(Rights::default()),
        _ => None,
    }
}
