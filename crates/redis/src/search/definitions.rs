//! The definitions of indexes: one internal row for each (docs/internals/formats.md, "Indexes").

use crate::Service;
use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::Value;
use flotilla_gateway::ranges::{KeyPages, TimeLimit};
use flotilla_gateway::requests::{self, Row};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_search::Schema;
use flotilla_types::wire::{decode_with_format, encode_with_format};
use flotilla_types::{
    Change, Condition, Key, KeyRange, Match, Mutation, MutationResult, Purpose, Slot, Space,
    Version,
};

const FORMAT: u8 = 1;
const NAME_BYTES_MAX: usize = 1_024;
/// In one database. Clients that create indexes at the same time can exceed it by their number.
const INDEXES_MAX: u64 = 1_000;
const PAGE_BYTES: u32 = 256 << 10;

pub(super) struct Index {
    pub(super) database: Space,
    pub(super) name: Bytes,
    /// The arguments of `FT.CREATE` after the name.
    pub(super) words: Vec<Bytes>,
    pub(super) schema: Schema,
    /// That of its row, or 0 before it has one.
    version: Version,
}

/// The rows of all definitions in a database.
pub(crate) fn range_of(database: Space) -> KeyRange {
    KeyRange::of_prefix(key_of(database, &[]).as_bytes()).in_space(Space::INTERNAL)
}

fn key_of(database: Space, name: &[u8]) -> Key {
    Key::internal(Purpose::Index, Slot(0), &[&[database.number()], name].concat())
}

/// In the order of their names.
pub(super) async fn for_each(
    database: Space,
    service: &Service,
    mut visit: impl FnMut(Index),
) -> Result<(), Value> {
    let mut rest = Some(range_of(database));
    while let Some(range) = rest {
        let request = ScanRequest {
            range,
            reverse: false,
            keys_only: false,
            items_max: INDEXES_MAX as u32,
            bytes_max: PAGE_BYTES,
            fill: PageFill::Whole,
        };
        let page = service.request(requests::scan(request)).await?;
        for item in page.items {
            let name = item.key.internal_name(Purpose::Index).and_then(|name| name.get(1..));
            let name = Bytes::copy_from_slice(name.unwrap_or_default());
            visit(Index::decode(database, name, item.version, item.value.unwrap_or_default())?);
        }
        rest = page.rest;
    }
    Ok(())
}

/// Clients recognize it by different parts of its text.
fn unknown(name: &[u8]) -> Value {
    let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
    Value::Error(format!("Unknown index name '{name}': no such index (not found)"))
}

impl Index {
    pub(super) fn new(database: Space, name: Bytes, words: Vec<Bytes>) -> Result<Index, Value> {
        if name.len() > NAME_BYTES_MAX {
            let error = format!("the name of an index exceeds the limit of {NAME_BYTES_MAX} bytes");
            return Err(Value::error(error));
        }
        let schema = Schema::parse(&words).map_err(Value::error)?;
        Ok(Index { database, name, words, schema, version: Version(0) })
    }

    /// The read is linearizable and never cached.
    pub(super) async fn load(
        database: Space,
        name: Bytes,
        service: &Service,
    ) -> Result<Index, Value> {
        if name.len() > NAME_BYTES_MAX {
            return Err(unknown(&name));
        }
        match service.request(requests::get(key_of(database, &name))).await?.row {
            Some(Row { version, value, .. }) => Index::decode(database, name, version, value),
            None => Err(unknown(&name)),
        }
    }

    pub(super) async fn create(&self, service: &Service) -> Result<(), Value> {
        let limit = TimeLimit::PerRequest(TIMEOUT_DEFAULT);
        let count = KeyPages::new(&*service.node, range_of(self.database), limit).count().await;
        let is_full = count.map_err(|failure| service.failure_reply(failure))? >= INDEXES_MAX;
        if is_full && service.request(requests::get(self.key())).await?.row.is_none() {
            let error = format!("the database has reached the limit of {INDEXES_MAX} indexes");
            return Err(Value::error(error));
        }
        // The id tells apart the indexes that have had this name, also after a restore.
        let row = encode_with_format(FORMAT, &(service.random_id(), &self.words));
        let put = Mutation { condition: Condition::IF_ABSENT, ..Mutation::put(self.key(), row) };
        match service.request(requests::write(put)).await? {
            // Clients compare the whole text, so it has no code.
            MutationResult::ConditionFailed { .. } => {
                Err(Value::Error("Index already exists".to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// A new index with the same name may have other prefixes, so it stays.
    pub(super) async fn remove(&self, service: &Service) -> Result<(), Value> {
        match service.request(requests::write(delete_if(self.key(), self.version))).await? {
            MutationResult::Deleted { deleted: true } => Ok(()),
            _ => Err(unknown(&self.name)),
        }
    }

    /// Fails unless the index has existed ever since it was loaded.
    pub(super) fn check_row(&self, row: Option<Row>) -> Result<(), Value> {
        if row.is_some_and(|row| row.version == self.version) {
            Ok(())
        } else {
            Err(unknown(&self.name))
        }
    }

    pub(super) fn key(&self) -> Key {
        key_of(self.database, &self.name)
    }

    fn decode(database: Space, name: Bytes, version: Version, row: Bytes) -> Result<Index, Value> {
        let (_id, words): (u128, _) =
            decode_with_format(FORMAT, "an index", row).map_err(Value::error)?;
        Ok(Index { version, ..Index::new(database, name, words)? })
    }
}

/// Deletes the key only while it has this version.
pub(super) fn delete_if(key: Key, version: Version) -> Mutation {
    let if_match = Some(Match::Versions([version].into()));
    let condition = Condition { if_match, if_none_match: None };
    Mutation { condition, ..Mutation::new(key, Change::Delete) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters and backups of format level 6 contain such rows.
    #[test]
    fn stored_definition_stays_readable() {
        let row: &[u8] = b"\x010123456789abcdef\x03\0\0\0\x06\0\0\0SCHEMA\x01\0\0\0t\x03\0\0\0TAG";
        let database = Space::database(2).unwrap();
        let index = Index::decode(database, "name".into(), Version(1), row.into()).unwrap();
        assert_eq!(index.schema.fields[0].name, "t");
        assert_eq!(index.key().as_bytes(), b"\x0b\0\0\x02name");
    }
}
