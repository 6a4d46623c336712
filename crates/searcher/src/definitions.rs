//! Creates, reads and drops the definitions of indexes.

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
use flotilla_search::{Definition, Kind};
use flotilla_types::index::IndexId;
use flotilla_types::{
    Change, Condition, Key, KeyAccess, KeyRange, Match, Mutation, MutationResult, Rights, Space,
    Version,
};
use std::ops::Deref;

/// In one database. Clients that create indexes at the same time can exceed it by their number.
const INDEXES_MAX: u64 = 1_000;
const PAGE_BYTES: u32 = 256 << 10;

pub struct Index {
    definition: Definition,
    /// That of its row, or 0 before it has one.
    version: Version,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Search,
    /// To create or drop it.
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

    /// Fails unless the index has existed ever since it was loaded.
    pub(crate) fn check_row(&self, row: Option<Row>) -> Result<(), Error> {
        if row.is_some_and(|row| row.version == self.version) {
            Ok(())
        } else {
            Err(Error::Absent(self.name.clone()))
        }
    }
}

impl Searcher<'_> {
    /// The index does not exist before [`Searcher::create`]. `words` are those of `FT.CREATE`.
    pub fn define(&self, database: Space, name: Bytes, words: Vec<Bytes>) -> Result<Index, Error> {
        let id = IndexId(u128::from(self.random_number()) << 64 | u128::from(self.random_number()));
        Ok(Index { definition: Definition::new(id, database, name, words)?, version: Version(0) })
    }

    pub async fn create(&self, index: &Index) -> Result<(), Error> {
        for field in &index.schema.fields {
            if let Kind::Vector(format) = &field.kind
                && format.precision.bytes() < 4
            {
                self.check_level(&format!("the vector type {}", format.precision.name()))?;
            }
        }
        let range = Definition::range_of(index.database);
        let count = KeyPages::new(&*self.node, range, TimeLimit::PerRequest(self.timeout)).count();
        let is_full = count.await? >= INDEXES_MAX;
        if is_full && self.request(requests::get(index.key())).await?.row.is_none() {
            let error = format!("the database has reached the limit of {INDEXES_MAX} indexes");
            return Err(Error::Refused(error));
        }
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

    /// The read is linearizable and never cached.
    pub async fn load(&self, database: Space, name: Bytes) -> Result<Index, Error> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Error::Absent(name.slice(..NAME_BYTES_MAX)));
        }
        let key = Definition::key_of(database, &name);
        let row = self.request(requests::get(key.clone())).await?.row;
        let Row { version, value, .. } = row.ok_or(Error::Absent(name))?;
        Ok(Index { definition: Definition::decode(&key, value)?, version })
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
                let definition = Definition::decode(&item.key, item.value.unwrap_or_default())?;
                visit(Index { definition, version: item.version });
            }
            rest = page.rest;
        }
        Ok(())
    }

    /// A new index with the same name may have other prefixes, so it stays.
    pub async fn remove(&self, index: &Index) -> Result<(), Error> {
        let delete = requests::write(delete_if(index.key(), index.version));
        if self.request(delete).await? != (MutationResult::Deleted { deleted: true }) {
            return Err(Error::Absent(index.name.clone()));
        }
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
    let if_match = Some(Match::Versions([version].into()));
    let condition = Condition { if_match, if_none_match: None };
    Mutation { condition, ..Mutation::new(key, Change::Delete) }
}
