//! Creates, reads, alters and drops the definitions of indexes.

use crate::{Error, Searcher};
use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_gateway::on_behalf_of;
use flotilla_gateway::ranges::{KeyPages, TimeLimit};
use flotilla_gateway::requests::{self, Row};
use flotilla_protocol::request::FailureReason;
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_protocol::search::SearchRead;
use flotilla_search::limits::NAME_BYTES_MAX;
use flotilla_search::{Alias, Definition, Kind, Language, Schema};
use flotilla_types::index::IndexId;
use flotilla_types::{
    Change, Condition, Key, KeyAccess, KeyRange, Match, Mutation, MutationResult, Rights, Space,
    Version,
};
use std::ops::Deref;

/// In one database, with their aliases. Clients that create indexes at the same time can exceed it
/// by their number.
const INDEXES_MAX: u64 = 1_000;
const PAGE_BYTES: u32 = 256 << 10;

pub struct Index {
    pub(crate) definition: Definition,
    /// That of its row, or 0 before it has one.
    pub(crate) version: Version,
    /// The one by which it was loaded.
    pub alias: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Search,
    /// To create, alter or drop it, or to change its aliases.
    Change,
}

impl Deref for Index {
    type Target = Definition;

    fn deref(&self) -> &Definition {
        &self.definition
    }
}

impl Index {
    /// Whether the rights cover all its prefixes.
    pub fn allows(&self, access: Access, rights: &Rights) -> bool {
        self.schema.prefixes.iter().map(|prefix| KeyRange::of_prefix(prefix)).all(|range| {
            rights.allows_names(KeyAccess::Read, &range)
                && (access == Access::Search || rights.allows_names(KeyAccess::Write, &range))
        })
    }

    /// Fails unless the index still exists with the same schema, and the alias is still its own.
    pub(crate) fn check_row(&self, row: Option<Row>) -> Result<(), Error> {
        let row = row.ok_or(Error::Changed)?;
        if row.version == self.version {
            return Ok(());
        }
        // Any of its aliases changes the row.
        let is_same = |present: Definition| {
            present.id == self.id && self.alias.iter().all(|own| present.aliases.contains(own))
        };
        let is_same = Definition::decode(&self.key(), row.value).is_ok_and(is_same);
        if is_same { Ok(()) } else { Err(Error::Changed) }
    }

    pub(crate) fn of_row(key: &Key, Row { version, value, .. }: Row) -> Result<Index, Error> {
        Ok(Index { definition: Definition::decode(key, value)?, version, alias: None })
    }
}

impl Searcher<'_> {
    /// The index does not exist before [`Searcher::create`]. `words` are those of `FT.CREATE`.
    pub fn define(&self, database: Space, name: Bytes, words: Vec<Bytes>) -> Result<Index, Error> {
        let definition = Definition::new(self.new_id(), database, name, words)?;
        Ok(Index { definition, version: Version(0), alias: None })
    }

    fn new_id(&self) -> IndexId {
        IndexId(u128::from(self.random_number()) << 64 | u128::from(self.random_number()))
    }

    pub async fn create(&self, index: &Index) -> Result<(), Error> {
        self.check_level_of(&index.schema)?;
        self.check_room(index.database, &index.key()).await?;
        let put = Mutation::put(index.key(), index.encode());
        let put = Mutation { condition: Condition::IF_ABSENT, ..put };
        match self.request(requests::write(put)).await {
            Ok(MutationResult::ConditionFailed { .. }) => return Err(Error::Exists),
            Ok(_) => {}
            // Many programs create their indexes at each start, and expect only this error.
            Err(failure)
                if failure.reason == FailureReason::DatabaseFull
                    && self.request(requests::get(index.key())).await?.row.is_some() =>
            {
                return Err(Error::Exists);
            }
            Err(failure) => return Err(failure.into()),
        }
        self.tell_leaders();
        Ok(())
    }

    /// Adds the fields in these words of `FT.ALTER`. With its new id, the index is built again.
    pub async fn alter(&self, index: &Index, added: &[Bytes]) -> Result<Definition, Error> {
        self.check_level("a new field")?;
        let longer = index.with_fields(self.new_id(), added)?;
        let put = Mutation::put(index.key(), longer.encode());
        let put = Mutation { condition: if_version(index.version), ..put };
        if let MutationResult::ConditionFailed { .. } = self.request(requests::write(put)).await? {
            return Err(Error::Changed);
        }
        self.tell_leaders();
        Ok(longer)
    }

    fn check_level_of(&self, schema: &Schema) -> Result<(), Error> {
        if schema.language != Language::ENGLISH || schema.language_field().is_some() {
            self.check_level("another language than English")?;
        }
        for field in &schema.fields {
            if let Kind::Vector(format) = &field.kind
                && format.precision.bytes() < 4
            {
                self.check_level(&format!("the vector type {}", format.precision.name()))?;
            }
        }
        Ok(())
    }

    /// Fails if the row of this index or alias would be one too many.
    pub(crate) async fn check_room(&self, database: Space, key: &Key) -> Result<(), Error> {
        let range = Definition::range_of(database);
        let count = KeyPages::new(&*self.node, range, TimeLimit::PerRequest(self.timeout)).count();
        let is_full = count.await? >= INDEXES_MAX;
        if is_full && self.request(requests::get(key.clone())).await?.row.is_none() {
            let error = format!("the database has reached the limit of {INDEXES_MAX} indexes");
            return Err(Error::Refused(error + " and aliases"));
        }
        Ok(())
    }

    /// Finds it by its name or by an alias. The read is linearizable and never cached.
    pub async fn load(&self, database: Space, name: Bytes) -> Result<Index, Error> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Error::Absent(name.slice(..NAME_BYTES_MAX)));
        }
        self.resolve(database, &name).await?.index.ok_or(Error::Absent(name))
    }

    /// In the order of their names.
    pub async fn for_each(
        &self,
        database: Space,
        mut visit: impl FnMut(Index),
    ) -> Result<(), Error> {
        let mut rest = Some(Definition::range_of(database));
        while let Some(range) = rest {
            let request = ScanRequest {
                range,
                reverse: false,
                keys_only: false,
                items_max: INDEXES_MAX as u32,
                bytes_max: PAGE_BYTES,
                fill: PageFill::Whole,
            };
            let page = self.request(requests::scan(request)).await?;
            for item in page.items {
                let row = item.value.unwrap_or_default();
                if Alias::decode(&row).is_none() {
                    let definition = Definition::decode(&item.key, row)?;
                    visit(Index { definition, version: item.version, alias: None });
                }
            }
            rest = page.rest;
        }
        Ok(())
    }

    /// Its aliases end with it.
    pub async fn remove(&self, index: &Index) -> Result<(), Error> {
        let mut deletes = self.deletes_of_aliases(index).await?;
        deletes.push(Mutation::new(index.key(), Change::Delete));
        self.commit(vec![(index.key(), Some(index.version))], deletes).await?;
        self.tell_leaders();
        Ok(())
    }

    /// A leader that misses this learns of the change with the next search, or within seconds.
    fn tell_leaders(&self) {
        let node = &*self.node;
        for (shard, _) in node.slots().iter() {
            let send = || requests::search(shard, SearchRead::Review).send(node, TIMEOUT_DEFAULT);
            drop(on_behalf_of(node, None, send));
        }
    }
}

/// Deletes the key only while it has this version.
pub(crate) fn delete_if(key: Key, version: Version) -> Mutation {
    Mutation { condition: if_version(version), ..Mutation::new(key, Change::Delete) }
}

fn if_version(version: Version) -> Condition {
    Condition { if_match: Some(Match::Versions([version].into())), if_none_match: None }
}
