//! The further names of indexes (decision 137).
//!
//! An alias has a row that names its index, and that index lists it. One transaction changes both.
//! Only an unfinished flush can leave one without the other, and then the alias leads nowhere.

use crate::definitions::delete_if;
use crate::{Error, Index, Searcher};
use bytes::Bytes;
use flotilla_gateway::requests;
use flotilla_search::limits::NAME_BYTES_MAX;
use flotilla_search::{Alias, Definition};
use flotilla_types::{
    Change, Check, Expected, Key, Mutation, Operation, Space, Transaction, Version,
};

/// What a name stands for.
#[derive(Default)]
pub(crate) struct Resolved {
    /// That of its row, if it is an alias.
    alias_version: Option<Version>,
    pub(crate) index: Option<Index>,
}

/// An alias with its present index, and with its next one.
pub struct AliasChange {
    database: Space,
    alias: Bytes,
    present: Resolved,
    next: Option<Index>,
}

impl AliasChange {
    /// Whether the alias exists before the change.
    pub fn exists(&self) -> bool {
        self.present.alias_version.is_some()
    }

    /// The client needs the right to change each.
    pub fn indexes(&self) -> impl Iterator<Item = &Index> {
        self.present.index.iter().chain(&self.next)
    }
}

impl Searcher<'_> {
    /// The name must be within its limit.
    pub(crate) async fn resolve(&self, database: Space, name: &Bytes) -> Result<Resolved, Error> {
        let deadline = self.node.now() + self.timeout;
        let key = Definition::key_of(database, name);
        let mut alias_version = None;
        while self.node.now() <= deadline {
            let Some(row) = self.request(requests::get(key.clone())).await?.row else {
                return Ok(Resolved::default());
            };
            let Some(alias) = Alias::decode(&row.value) else {
                return Ok(Resolved {
                    alias_version: None,
                    index: Some(Index::of_row(&key, row)?),
                });
            };
            // If it has not moved since the last attempt, it leads nowhere.
            if alias_version.replace(row.version) == Some(row.version) {
                return Ok(Resolved { alias_version, index: None });
            }
            let index = self.load_exactly(database, &alias.index).await?;
            if let Some(index) = index.filter(|index| index.aliases.contains(name)) {
                let index = Some(Index { alias: Some(name.clone()), ..index });
                return Ok(Resolved { alias_version, index });
            }
        }
        Err(Error::Changed)
    }

    /// It follows no alias.
    async fn load_exactly(&self, database: Space, name: &[u8]) -> Result<Option<Index>, Error> {
        if name.len() > NAME_BYTES_MAX {
            return Ok(None);
        }
        let key = Definition::key_of(database, name);
        let row = self.request(requests::get(key.clone())).await?.row;
        let row = row.filter(|row| Alias::decode(&row.value).is_none());
        row.map(|row| Index::of_row(&key, row)).transpose()
    }

    /// Without an index, the change deletes the alias.
    pub async fn plan_alias(
        &self,
        database: Space,
        alias: Bytes,
        index: Option<Bytes>,
    ) -> Result<AliasChange, Error> {
        self.check_level("an alias")?;
        let mut next = None;
        if let Some(name) = index {
            let mut index = self.load(database, name).await?;
            if index.alias.is_some() {
                return Err(Error::Refused("an alias needs an index, not another alias".into()));
            }
            index.definition.add_alias(alias.clone())?;
            self.check_room(database, &Definition::key_of(database, &alias)).await?;
            next = Some(index);
        }
        let mut present = Resolved::default();
        if alias.len() <= NAME_BYTES_MAX {
            present = self.resolve(database, &alias).await?;
        }
        if present.alias_version.is_none() && present.index.take().is_some() && next.is_some() {
            return Err(Error::Exists);
        }
        Ok(AliasChange { database, alias, present, next })
    }

    /// Either the alias or its next index must exist.
    pub async fn change_alias(&self, change: AliasChange) -> Result<(), Error> {
        let AliasChange { database, alias, present, next } = change;
        let key = Definition::key_of(database, &alias);
        let mut versions = vec![(key.clone(), present.alias_version)];
        let mut writes = vec![match &next {
            Some(index) => Mutation::put(key, Alias { index: index.name.clone() }.encode()),
            None => Mutation::new(key, Change::Delete),
        }];
        let stays = |old: &Index| next.as_ref().is_some_and(|new| new.name == old.name);
        let mut left = present.index.filter(|old| !stays(old));
        if let Some(old) = &mut left {
            old.definition.aliases.remove(&alias);
        }
        for index in left.into_iter().chain(next) {
            versions.push((index.key(), Some(index.version)));
            writes.push(Mutation::put(index.key(), index.encode()));
        }
        self.commit(versions, writes).await
    }

    pub(crate) async fn deletes_of_aliases(&self, index: &Index) -> Result<Vec<Mutation>, Error> {
        let own = Alias { index: index.name.clone() }.encode();
        let mut deletes = Vec::new();
        for alias in &index.aliases {
            let key = Definition::key_of(index.database, alias);
            let row = self.request(requests::get(key.clone())).await?.row;
            if let Some(row) = row.filter(|row| row.value == own) {
                deletes.push(delete_if(key, row.version));
            }
        }
        Ok(deletes)
    }

    /// Writes if each row has its version, or is absent without one.
    pub(crate) async fn commit(
        &self,
        versions: Vec<(Key, Option<Version>)>,
        writes: Vec<Mutation>,
    ) -> Result<(), Error> {
        let check = |(key, version): (Key, Option<Version>)| Check {
            key,
            expected: version.map_or(Expected::Exists(false), Expected::Version),
        };
        let transaction = Transaction {
            checks: versions.into_iter().map(check).collect(),
            ..Transaction::of(writes.into_iter().map(Operation::Write).collect())
        };
        let result = self.request(requests::transact(transaction)).await?;
        if result.succeeded { Ok(()) } else { Err(Error::Changed) }
    }
}
