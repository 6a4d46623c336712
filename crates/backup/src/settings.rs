//! The users and the limits of databases, which each file of an archive's log ends with.

use anyhow::Context;
use flotilla_feed::Limits;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::databases::{DatabaseStatus, Limit};
use flotilla_types::Space;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub(crate) const USERS_PATH: &str = "/v1/users?hashes=true";
pub(crate) const DATABASES_PATH: &str = "/v1/databases";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) users: Vec<Map<String, Value>>,
    pub(crate) databases: Vec<StoredLimit>,
    /// From the same response as the limits.
    #[serde(skip)]
    pub(crate) listed_keys: DatabaseCounts,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredLimit {
    pub(crate) db: u8,
    pub(crate) bytes_max: u64,
    pub(crate) cache: bool,
}

impl Settings {
    /// An invalid response leaves the last users, as a failed request does.
    pub(crate) fn set_users(&mut self, response: &[u8]) {
        if let Ok(users) = serde_json::from_slice(response) {
            self.users = users;
        }
    }

    pub(crate) fn set_databases(&mut self, response: &[u8]) {
        let Ok(all) = serde_json::from_slice::<Vec<DatabaseStatus>>(response) else { return };
        self.listed_keys = std::array::from_fn(|db| {
            all.iter().find(|one| usize::from(one.db) == db).map_or(0, |one| one.keys)
        });
        self.databases = all
            .iter()
            .filter_map(|one| {
                Some(StoredLimit { db: one.db, bytes_max: one.bytes_max?, cache: one.cache })
            })
            .collect();
    }

    pub(crate) fn limits(&self) -> Limits {
        let limit = |one: &StoredLimit| {
            let limit = Limit { bytes_max: one.bytes_max, is_cache: one.cache };
            Some((Space::database(one.db)?, limit))
        };
        self.databases.iter().filter_map(limit).collect()
    }

    /// Without limits, it is only the list of users.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let json = if self.databases.is_empty() {
            serde_json::to_vec(&self.users)
        } else {
            serde_json::to_vec(self)
        };
        json.expect("plain data with text keys")
    }

    pub(crate) fn decode(json: &[u8]) -> anyhow::Result<Settings> {
        let settings = if json.starts_with(b"{") {
            serde_json::from_slice(json)
        } else {
            serde_json::from_slice(json).map(|users| Settings { users, ..Settings::default() })
        };
        settings.context("the archive has invalid users")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_keep_their_bytes() {
        for json in [
            r#"[{"name":"a"}]"#,
            r#"{"users":[],"databases":[{"db":1,"bytes_max":9,"cache":true}]}"#,
        ] {
            assert_eq!(Settings::decode(json.as_bytes()).unwrap().encode(), json.as_bytes());
        }
    }
}
