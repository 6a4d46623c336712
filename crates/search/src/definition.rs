//! The internal row that defines an index (docs/internals/formats.md, "Indexes").

use crate::entry::TERM_RULES;
use crate::limits::NAME_BYTES_MAX;
use crate::{Error, Schema};
use bytes::Bytes;
use flotilla_types::index::{IndexId, IndexScope};
use flotilla_types::wire::{decode_with_format, encode_with_format};
use flotilla_types::{Key, KeyRange, Purpose, Slot, Space, ValueType};

const FORMAT: u8 = 1;

#[derive(Debug)]
pub struct Definition {
    /// It tells apart the indexes that have had this name, also after a restore.
    pub id: IndexId,
    pub database: Space,
    pub name: Bytes,
    /// The arguments of `FT.CREATE` after the name.
    pub words: Vec<Bytes>,
    pub schema: Schema,
}

impl Definition {
    /// All definitions are in this slot.
    pub const SLOT: Slot = Slot(0);

    /// # Errors
    /// If the name is too long, a path has an outdated syntax, or like [`Schema::parse`].
    pub fn new(
        id: IndexId,
        database: Space,
        name: Bytes,
        words: Vec<Bytes>,
    ) -> Result<Definition, Error> {
        let definition = Definition::of_stored(id, database, name, words)?;
        definition.schema.check_paths()?;
        Ok(definition)
    }

    fn of_stored(
        id: IndexId,
        database: Space,
        name: Bytes,
        words: Vec<Bytes>,
    ) -> Result<Definition, Error> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Error::over_limit("the name of an index", NAME_BYTES_MAX, "bytes"));
        }
        let schema = Schema::parse(&words)?;
        Ok(Definition { id, database, name, words, schema })
    }

    /// The name must be within its limit.
    pub fn key_of(database: Space, name: &[u8]) -> Key {
        Key::internal(Purpose::Index, Definition::SLOT, &[&[database.number()], name].concat())
    }

    /// The rows of all definitions in a database.
    pub fn range_of(database: Space) -> KeyRange {
        KeyRange::of_prefix(Definition::key_of(database, &[]).as_bytes()).in_space(Space::INTERNAL)
    }

    /// # Errors
    /// If this release cannot read the row.
    pub fn decode(key: &Key, row: Bytes) -> Result<Definition, Error> {
        let parts = key.internal_name(Purpose::Index).and_then(<[u8]>::split_first);
        let (database, name) = parts
            .and_then(|(number, name)| Some((Space::database(*number)?, name)))
            .ok_or_else(|| Error::new("the key of an index is invalid"))?;
        let (id, words) = decode_with_format(FORMAT, "an index", row).map_err(Error::new)?;
        Definition::of_stored(id, database, Bytes::copy_from_slice(name), words)
    }

    pub fn key(&self) -> Key {
        Definition::key_of(self.database, &self.name)
    }

    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, &(self.id, &self.words))
    }

    pub fn scope(&self) -> IndexScope {
        IndexScope {
            id: self.id,
            term_rules: TERM_RULES,
            database: self.database,
            name: self.name.clone(),
            has_documents: self.schema.value_type == ValueType::Json,
            prefixes: self.schema.distinct_prefixes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters and backups of format level 6 contain such rows.
    #[test]
    fn stored_definition_stays_readable() {
        let row: &[u8] = b"\x010123456789abcdef\x03\0\0\0\x06\0\0\0SCHEMA\x01\0\0\0t\x03\0\0\0TAG";
        let key = Definition::key_of(Space::database(2).unwrap(), b"name");
        assert_eq!(key.as_bytes(), b"\x0b\0\0\x02name");
        let index = Definition::decode(&key, row.into()).unwrap();
        assert_eq!(index.schema.fields[0].name, "t");
        assert_eq!((index.key(), index.encode()), (key, row.into()));
    }

    #[test]
    fn unknown_escape_is_refused_but_stays_readable() {
        let words = Vec::from(["ON", "JSON", "SCHEMA", r"$['a\d']", "TAG"].map(Bytes::from));
        let row = encode_with_format(FORMAT, &(IndexId(1), &words));
        assert!(Definition::decode(&Definition::key_of(Space::DEFAULT, b"i"), row).is_ok());
        let error = Definition::new(IndexId(1), Space::DEFAULT, "i".into(), words).unwrap_err();
        assert!(error.to_string().contains("expected an escape of JSON"), "{error}");
    }
}
