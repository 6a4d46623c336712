//! The limits of databases, and how the control leader divides them among the shards.

mod division;
#[cfg(test)]
mod tests;

pub use division::Usages;

use crate::{ControlAnswer, ControlState, RowKey};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::databases::Limit;
use flotilla_types::Space;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DatabaseSettings {
    pub limits: BTreeMap<Space, Limit>,
    /// The epoch at which each database last stopped being a cache.
    pub cache_ends: BTreeMap<Space, u64>,
}

impl DatabaseSettings {
    pub fn is_cache(&self, database: Space) -> bool {
        self.limits.get(&database).is_some_and(|limit| limit.is_cache)
    }

    /// Shards must refuse evictions from before this epoch.
    pub fn fence(&self) -> u64 {
        self.cache_ends.values().copied().max().unwrap_or(0)
    }
}

impl ControlState {
    pub(crate) fn apply_limit(
        &mut self,
        database: Space,
        limit: Option<Limit>,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        let settings = &mut self.databases;
        let before = match limit {
            Some(limit) => settings.limits.insert(database, limit),
            None => settings.limits.remove(&database),
        };
        if before == limit {
            return ControlAnswer::Unchanged;
        }
        if before.is_some_and(|before| before.is_cache) && !settings.is_cache(database) {
            settings.cache_ends.insert(database, self.epoch + 1);
        }
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }
}
