//! The internal rows of an index and of its aliases (docs/internals/formats.md, "Indexes"). Both
//! kinds have the same keys, so a name is never both.

use crate::entry::TERM_RULES;
use crate::error::shown;
use crate::limits::{ALIASES_MAX, NAME_BYTES_MAX};
use crate::{Error, Schema};
use bytes::Bytes;
use flotilla_types::index::{IndexId, IndexScope};
use flotilla_types::wire::{decode_with_format, encode_with_format};
use flotilla_types::{Key, KeyRange, Purpose, Slot, Space, ValueType};
use std::collections::BTreeSet;

const FORMAT: u8 = 1;
const FORMAT_WITH_ALIASES: u8 = 2;
const FORMAT_OF_ALIAS: u8 = 3;

#[derive(Debug)]
pub struct Definition {
    /// It tells apart the indexes that have had this name, also after a restore.
    pub id: IndexId,
    pub database: Space,
    pub name: Bytes,
    /// The arguments of `FT.CREATE` after the name.
    pub words: Vec<Bytes>,
    pub schema: Schema,
    /// Each also has a row of its own, which leads here.
    pub aliases: BTreeSet<Bytes>,
}

/// The row of an alias. It is valid while that index lists the alias.
#[derive(Debug, PartialEq, Eq)]
pub struct Alias {
    pub index: Bytes,
}

impl Alias {
    /// `None` for the row of an index.
    pub fn decode(row: &Bytes) -> Option<Alias> {
        (row.first() == Some(&FORMAT_OF_ALIAS)).then(|| Alias { index: row.slice(1..) })
    }

    pub fn encode(&self) -> Bytes {
        [&[FORMAT_OF_ALIAS], &self.index[..]].concat().into()
    }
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
        Ok(Definition { id, database, name, words, schema, aliases: BTreeSet::new() })
    }

    /// The definition after `FT.ALTER`, whose words after `ADD` are given.
    ///
    /// # Errors
    /// Like [`Definition::new`], also if the words are not whole fields.
    pub fn with_fields(&self, id: IndexId, added: &[Bytes]) -> Result<Definition, Error> {
        let words = [&self.words, added].concat();
        let name = self.name.clone();
        let longer = Definition::of_stored(id, self.database, name.clone(), words)?;
        let key_type = if self.schema.value_type == ValueType::Json { "JSON" } else { "HASH" };
        let alone = [&["ON", key_type, "SCHEMA"].map(Bytes::from), added].concat();
        let alone = Definition::new(id, self.database, name, alone)?.schema.fields;
        let new = &longer.schema.fields[self.schema.fields.len()..];
        if !new.iter().map(|field| field.identifier()).eq(alone.iter().map(|own| own.identifier()))
        {
            let word = shown(&added[0]);
            return Err(Error::new(format!("`{word}` is an option, so it cannot begin a field")));
        }
        Ok(Definition { aliases: self.aliases.clone(), ..longer })
    }

    /// # Errors
    /// If the name is empty or too long, or the index has too many.
    pub fn add_alias(&mut self, name: Bytes) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::new("the alias is empty"));
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(Error::over_limit("an alias", NAME_BYTES_MAX, "bytes"));
        }
        if self.aliases.len() >= ALIASES_MAX && !self.aliases.contains(&name) {
            return Err(Error::over_limit("the index", ALIASES_MAX, "aliases"));
        }
        self.aliases.insert(name);
        Ok(())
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
    /// If this release cannot read the row, or it is that of an [`Alias`].
    pub fn decode(key: &Key, row: Bytes) -> Result<Definition, Error> {
        let parts = key.internal_name(Purpose::Index).and_then(<[u8]>::split_first);
        let (database, name) = parts
            .and_then(|(number, name)| Some((Space::database(*number)?, name)))
            .ok_or_else(|| Error::new("the key of an index is invalid"))?;
        let parts = match row.first() {
            Some(&FORMAT_WITH_ALIASES) => decode_with_format(FORMAT_WITH_ALIASES, "an index", row),
            _ => decode_with_format(FORMAT, "an index", row)
                .map(|(id, words)| (id, words, BTreeSet::new())),
        };
        let (id, words, aliases) = parts.map_err(Error::new)?;
        let name = Bytes::copy_from_slice(name);
        Ok(Definition { aliases, ..Definition::of_stored(id, database, name, words)? })
    }

    pub fn key(&self) -> Key {
        Definition::key_of(self.database, &self.name)
    }

    pub fn encode(&self) -> Bytes {
        if self.aliases.is_empty() {
            return encode_with_format(FORMAT, &(self.id, &self.words));
        }
        encode_with_format(FORMAT_WITH_ALIASES, &(self.id, &self.words, &self.aliases))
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

    /// Those of format level 7 also contain these.
    #[test]
    fn stored_aliases_stay_readable() {
        let row: &[u8] = b"\x020123456789abcdef\x03\0\0\0\x06\0\0\0SCHEMA\x01\0\0\0t\x03\0\0\0TAG\
            \x01\0\0\0\x02\0\0\0to";
        let index = Definition::decode(&Definition::key_of(Space::DEFAULT, b"i"), row.into());
        let mut index = index.unwrap();
        assert!(index.add_alias(Bytes::new()).is_err());
        assert_eq!((index.encode(), index.aliases), (row.into(), ["to".into()].into()));
        let alias = Alias::decode(&"\x03i".into()).unwrap();
        assert_eq!((alias.encode(), alias.index), ("\x03i".into(), "i".into()));
        assert_eq!(Alias::decode(&row.into()), None);
    }

    #[test]
    fn added_words_must_be_whole_new_fields() {
        let words = |line: &'static str| Vec::from_iter(line.split(' ').map(Bytes::from));
        let index = Definition::new(IndexId(1), Space::DEFAULT, "i".into(), words("SCHEMA t TEXT"));
        let index = index.unwrap();
        let alter = |line| index.with_fields(IndexId(2), &words(line));
        assert_eq!(alter("n NUMERIC SORTABLE g GEO").unwrap().schema.fields.len(), 3);
        for line in ["t TAG", "NOSTEM", "NOSTEM n NUMERIC", "WEIGHT 2", "UNF TAG TAG TAG"] {
            assert!(alter(line).is_err(), "{line}");
        }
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
