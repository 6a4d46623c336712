//! The definition of an index: the arguments of `FT.CREATE` after its name.
//!
//! The cluster stores these words. So a later release must accept all that this one does.

use crate::arguments::{Arguments, invalid, is, keyword, parse_weight};
use crate::document::Location;
use crate::error::shown;
use crate::limits::{DEFINITION_BYTES_MAX, FIELDS_MAX, PREFIXES_MAX};
use crate::text::{Stopwords, for_each_word, stands_alone};
use crate::{Error, Language, VectorFormat};
use bytes::Bytes;
use flotilla_types::{KEY_BYTES_MAX, Key, KeyRange, Space, ValueType};
use std::collections::BTreeSet;

const KINDS: [&str; 6] = ["TAG", "NUMERIC", "TEXT", "GEO", "VECTOR", "GEOSHAPE"];

#[derive(Debug)]
pub struct Schema {
    /// That of hashes or of documents.
    pub value_type: ValueType,
    /// As they were given, and at least one.
    pub prefixes: Vec<Bytes>,
    pub fields: Vec<Field>,
    /// The factor of each score, unless the document has its own.
    pub score: f64,
    /// That of queries and texts, unless they name their own.
    pub language: Language,
    /// The options that only save space in Redis. They have no effect.
    pub hints: Vec<String>,
    /// The most that it takes during a search.
    pub memory_bytes: usize,
    pub(crate) score_field: Option<Location>,
    pub(crate) language_field: Option<Location>,
    pub(crate) stopwords: Stopwords,
}

#[derive(Debug)]
pub struct Field {
    /// Its name in queries.
    pub name: Bytes,
    pub kind: Kind,
    /// All fields can be sorted. This one has the option.
    pub is_sortable: bool,
    /// Sorting does not ignore case.
    pub is_unnormalized: bool,
    /// Otherwise no condition on it matches.
    pub is_indexed: bool,
    pub indexes_empty: bool,
    pub indexes_missing: bool,
    /// It has no effect, because all fields can be searched by suffix.
    pub has_suffix_trie: bool,
    pub(crate) location: Location,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Tag { separator: Option<u8>, is_case_sensitive: bool },
    Numeric,
    Text { weight: f64, is_stemmed: bool },
    Geo,
    Vector(VectorFormat),
}

impl Schema {
    /// # Errors
    /// If the words are invalid, exceed a limit, or ask for a feature that is not supported.
    pub fn parse(words: &[Bytes]) -> Result<Schema, Error> {
        let mut arguments = Arguments::new(words);
        if arguments.bytes() > DEFINITION_BYTES_MAX {
            return Err(Error::over_limit("the definition", DEFINITION_BYTES_MAX, "bytes"));
        }
        let mut schema = Schema::parse_options(&mut arguments)?;
        while !arguments.rest().is_empty() {
            let field = Field::parse(&mut arguments, schema.value_type)?;
            if schema.position_of(&field.name).is_some() {
                let name = shown(&field.name);
                return Err(Error::new(format!("Duplicate field in schema - {name}")));
            }
            if schema.fields.len() == FIELDS_MAX {
                return Err(Error::over_limit("the schema", FIELDS_MAX, "fields"));
            }
            schema.fields.push(field);
            Location::check_patterns(schema.locations())?;
        }
        if schema.fields.is_empty() {
            return Err(Error::new("SCHEMA needs at least one field"));
        }
        Ok(schema)
    }

    /// Refuses the paths that only a stored definition may have.
    pub(crate) fn check_paths(&self) -> Result<(), Error> {
        for identifier in self.locations().map(Location::identifier) {
            Location::parse(identifier, self.value_type)
                .map_err(|error| Error::new(format!("`{}`: {error}", shown(identifier))))?;
        }
        Ok(())
    }

    pub(crate) fn locations(&self) -> impl Iterator<Item = &Location> {
        let others = self.score_field.iter().chain(&self.language_field);
        self.fields.iter().map(|field| &field.location).chain(others)
    }

    /// The prefixes in order, without those that begin with another one. No key has two of them.
    pub fn distinct_prefixes(&self) -> Vec<Bytes> {
        let mut prefixes = self.prefixes.clone();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        prefixes
    }

    /// The keys under the prefixes that follow this one, in order.
    pub(crate) fn ranges_after(&self, database: Space, after: Option<&Key>) -> Vec<KeyRange> {
        let rest_of = |prefix: &Bytes| {
            let range = KeyRange::of_prefix(prefix).in_space(database);
            match after {
                Some(key) => range.intersection(&range.behind(key.as_bytes())),
                None => range,
            }
        };
        self.distinct_prefixes().iter().map(rest_of).filter(|range| !range.is_empty()).collect()
    }

    /// `None` unless the definition has its own list.
    pub fn own_stopwords(&self) -> Option<impl Iterator<Item = &String>> {
        match &self.stopwords {
            Stopwords::English | Stopwords::None => None,
            Stopwords::Own(words) => Some(words.iter()),
        }
    }

    /// The position of a field whose tags can be counted.
    ///
    /// # Errors
    /// If the name has no such field.
    pub fn tag_field(&self, name: &[u8]) -> Result<u16, Error> {
        let is_tag = |field: &Field| matches!(field.kind, Kind::Tag { .. }) && field.is_indexed;
        let field = self.position_of(name).filter(|position| is_tag(&self.fields[*position]));
        field.and_then(|position| position.try_into().ok()).ok_or_else(|| {
            let names =
                self.fields.iter().filter(|field| is_tag(field)).map(|own| shown(&own.name));
            let names =
                Some(Vec::from_iter(names.take(10)).join(", ")).filter(|all| !all.is_empty());
            let (name, names) = (shown(name), names.as_deref().unwrap_or("none"));
            Error::new(format!("`{name}` is not an indexed TAG field: the index has {names}"))
        })
    }

    /// The distinct words of a text that a person has typed. Chinese and Japanese do not show where
    /// a word ends, so each two neighboring characters count as one.
    pub fn words_of(&self, text: &[u8]) -> BTreeSet<String> {
        let mut runs: Vec<Vec<String>> = Vec::new();
        let mut run_end = None;
        let Ok(()) = for_each_word::<!>(text, &self.stopwords, |word, bytes| {
            match runs.last_mut() {
                Some(run) if stands_alone(word) && run_end == Some(bytes.start) => {
                    run.push(word.to_owned());
                }
                _ => runs.push(vec![word.to_owned()]),
            }
            run_end = stands_alone(word).then_some(bytes.end);
            Ok(())
        });
        runs.iter().flat_map(|run| run.windows(run.len().min(2)).map(<[_]>::concat)).collect()
    }

    pub fn score_field(&self) -> Option<&Bytes> {
        self.score_field.as_ref().map(Location::identifier)
    }

    pub fn language_field(&self) -> Option<&Bytes> {
        self.language_field.as_ref().map(Location::identifier)
    }

    pub(crate) fn position_of(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }

    /// Reads all words up to `SCHEMA`.
    fn parse_options(arguments: &mut Arguments) -> Result<Schema, Error> {
        let mut schema = Schema {
            value_type: ValueType::Hash,
            prefixes: Vec::new(),
            fields: Vec::new(),
            score: 1.0,
            hints: Vec::new(),
            memory_bytes: arguments.memory_bytes(0),
            language: Language::ENGLISH,
            score_field: None,
            language_field: None,
            stopwords: Stopwords::English,
        };
        let mut score_field = None;
        let mut language_field = None;
        loop {
            let word = arguments.next().ok_or_else(|| Error::new("SCHEMA is missing"))?;
            let option = keyword(word);
            match option.as_str() {
                "SCHEMA" => break,
                "ON" => schema.value_type = parse_value_type(arguments.value("ON")?)?,
                "PREFIX" => schema.prefixes = parse_prefixes(arguments.list("PREFIX")?)?,
                "LANGUAGE" => schema.language = Language::parse(arguments.value("LANGUAGE")?)?,
                "LANGUAGE_FIELD" => language_field = Some(arguments.value("LANGUAGE_FIELD")?),
                "SCORE" => {
                    let word = arguments.value("SCORE")?;
                    let score = parse_weight(word).filter(|score| *score <= 1.0);
                    schema.score = score.ok_or_else(|| invalid("SCORE", word, "0 to 1"))?;
                }
                "SCORE_FIELD" => score_field = Some(arguments.value("SCORE_FIELD")?),
                "STOPWORDS" => schema.stopwords = Stopwords::of(arguments.list("STOPWORDS")?),
                "MAXTEXTFIELDS" | "NOOFFSETS" | "NOHL" | "NOFIELDS" | "NOFREQS" => {
                    schema.hints.push(option);
                }
                "FILTER" | "PAYLOAD_FIELD" | "TEMPORARY" | "SKIPINITIALSCAN" | "INDEXALL" => {
                    return Err(Error::unsupported(format!("{option} of FT.CREATE")));
                }
                _ => {
                    let word = shown(word);
                    return Err(Error::new(format!("Unknown argument `{word}` before SCHEMA")));
                }
            }
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Bytes::new());
        }
        let locate = |identifier| Location::parse_stored(identifier, schema.value_type);
        schema.score_field = score_field.map(locate).transpose()?;
        schema.language_field = language_field.map(locate).transpose()?;
        let is_english = schema.language == Language::ENGLISH && language_field.is_none();
        if !is_english && matches!(schema.stopwords, Stopwords::English) {
            schema.stopwords = Stopwords::None;
        }
        Ok(schema)
    }
}

fn parse_value_type(word: &[u8]) -> Result<ValueType, Error> {
    match keyword(word).as_str() {
        "HASH" => Ok(ValueType::Hash),
        "JSON" => Ok(ValueType::Json),
        _ => Err(invalid("ON", word, "HASH or JSON")),
    }
}

fn parse_prefixes(words: &[Bytes]) -> Result<Vec<Bytes>, Error> {
    if words.len() > PREFIXES_MAX {
        return Err(Error::over_limit("the definition", PREFIXES_MAX, "prefixes"));
    }
    if words.iter().any(|prefix| prefix.len() > KEY_BYTES_MAX) {
        return Err(Error::over_limit("a prefix", KEY_BYTES_MAX, "bytes"));
    }
    Ok(words.to_vec())
}

impl Field {
    /// Whether conditions on words can match it.
    pub fn has_words(&self) -> bool {
        matches!(self.kind, Kind::Text { .. }) && self.is_indexed
    }

    /// The field of a hash, or the path in a document.
    pub fn identifier(&self) -> &Bytes {
        self.location.identifier()
    }

    fn parse(arguments: &mut Arguments, value_type: ValueType) -> Result<Field, Error> {
        let identifier = arguments.value("SCHEMA")?;
        let name = if arguments.skip("AS") { arguments.value("AS")? } else { identifier };
        let in_field = |error| Error::new(format!("field `{}`: {error}", shown(name)));
        let mut field = Field {
            name: name.clone(),
            kind: Kind::parse(arguments, value_type).map_err(in_field)?,
            is_sortable: false,
            is_unnormalized: false,
            is_indexed: true,
            indexes_empty: false,
            indexes_missing: false,
            has_suffix_trie: false,
            location: Location::parse_stored(identifier, value_type).map_err(in_field)?,
        };
        while field.parse_option(arguments).map_err(in_field)? {}
        let keeps_case = matches!(field.kind, Kind::Tag { is_case_sensitive: true, .. });
        field.is_unnormalized |= keeps_case || value_type == ValueType::Json;
        Ok(field)
    }

    /// Returns false if the next field begins.
    fn parse_option(&mut self, arguments: &mut Arguments) -> Result<bool, Error> {
        let [option, rest @ ..] = arguments.rest() else { return Ok(false) };
        // A field can be named `weight`.
        let precedes_kind = rest
            .first()
            .is_some_and(|next| is(next, "AS") || KINDS.iter().any(|kind| is(next, kind)));
        let has_strings = matches!(self.kind, Kind::Tag { .. } | Kind::Text { .. });
        let mut rest = Arguments::new(rest);
        match (keyword(option).as_str(), &mut self.kind) {
            ("SORTABLE", _) => self.is_sortable = true,
            ("UNF", _) => self.is_unnormalized = true,
            ("NOINDEX", _) => self.is_indexed = false,
            ("INDEXMISSING", _) => self.indexes_missing = true,
            ("INDEXEMPTY", _) if has_strings => self.indexes_empty = true,
            ("WITHSUFFIXTRIE", _) if has_strings => self.has_suffix_trie = true,
            ("NOSTEM", Kind::Text { is_stemmed, .. }) => *is_stemmed = false,
            ("CASESENSITIVE", Kind::Tag { is_case_sensitive, .. }) => *is_case_sensitive = true,
            _ if precedes_kind => return Ok(false),
            ("WEIGHT", Kind::Text { weight, .. }) => {
                let word = rest.value("WEIGHT")?;
                *weight =
                    parse_weight(word).ok_or_else(|| invalid("WEIGHT", word, "a number from 0"))?;
            }
            ("SEPARATOR", Kind::Tag { separator, .. }) => match &rest.value("SEPARATOR")?[..] {
                [byte] => *separator = Some(*byte),
                word => return Err(invalid("SEPARATOR", word, "one character")),
            },
            ("PHONETIC", Kind::Text { .. }) => return Err(Error::unsupported("PHONETIC")),
            _ => return Ok(false),
        }
        *arguments = rest;
        Ok(true)
    }
}

impl Kind {
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Tag { .. } => "TAG",
            Kind::Numeric => "NUMERIC",
            Kind::Text { .. } => "TEXT",
            Kind::Geo => "GEO",
            Kind::Vector(_) => "VECTOR",
        }
    }

    fn parse(arguments: &mut Arguments, value_type: ValueType) -> Result<Kind, Error> {
        let word = arguments.next().map_or(&b""[..], |word| word);
        Ok(match keyword(word).as_str() {
            "TAG" => {
                let separator = (value_type == ValueType::Hash).then_some(b',');
                Kind::Tag { separator, is_case_sensitive: false }
            }
            "NUMERIC" => Kind::Numeric,
            "TEXT" => Kind::Text { weight: 1.0, is_stemmed: true },
            "GEO" => Kind::Geo,
            "VECTOR" => Kind::Vector(VectorFormat::parse(arguments)?),
            "GEOSHAPE" => return Err(Error::unsupported("GEOSHAPE")),
            _ => {
                let expected = "TAG, NUMERIC, TEXT, GEO or VECTOR";
                return Err(invalid("field type", word, expected));
            }
        })
    }
}
