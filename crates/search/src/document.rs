//! A hash or a JSON document, and the places of its values.

use crate::Error;
use crate::error::shown;
use crate::hash::Hash;
use bytes::Bytes;
use flotilla_json::{Path, Value, Work};
use flotilla_types::{Timestamp, ValueType};
use std::cell::RefCell;

pub(crate) enum Document {
    Hash(Hash),
    Json {
        text: Bytes,
        root: Value,
        /// All paths of a search share it.
        work: RefCell<Work>,
        /// Why a path has failed. The values that were found since then are incomplete.
        failure: RefCell<Option<flotilla_json::Error>>,
    },
}

/// The name of a hash's field, or a path.
#[derive(Debug)]
pub(crate) struct Location {
    identifier: Bytes,
    path: Option<Path>,
}

pub(crate) enum Found<'a> {
    Nothing,
    Bytes(&'a Bytes),
    /// At least one.
    Json(Vec<&'a Value>),
}

impl Location {
    pub(crate) fn parse(identifier: &Bytes, value_type: ValueType) -> Result<Location, Error> {
        let path = match value_type {
            ValueType::Json => Some(Path::parse(identifier).map_err(Error::new)?),
            _ => None,
        };
        Ok(Location { identifier: identifier.clone(), path })
    }

    pub(crate) fn identifier(&self) -> &Bytes {
        &self.identifier
    }
}

impl Document {
    pub(crate) fn of_json(text: &Bytes) -> Option<Document> {
        Some(Document::Json {
            text: text.clone(),
            root: Value::parse(text).ok()?,
            work: RefCell::default(),
            failure: RefCell::default(),
        })
    }

    pub(crate) fn find(&self, location: &Location) -> Found<'_> {
        match self {
            Document::Hash(hash) => {
                let field = hash.fields.iter().find(|(name, _)| *name == location.identifier);
                field.map_or(Found::Nothing, |(_, value)| Found::Bytes(value))
            }
            Document::Json { root, work, failure, .. } => {
                let path = location.path.as_ref().expect("an index of documents has paths");
                match path.select_within(root, &mut work.borrow_mut()) {
                    Ok(values) if values.is_empty() => Found::Nothing,
                    Ok(values) => Found::Json(values),
                    Err(error) => {
                        failure.replace(Some(error));
                        Found::Nothing
                    }
                }
            }
        }
    }

    /// Call this after its last use. Returns the steps that paths have taken.
    pub(crate) fn finish(&self, key: &[u8]) -> Result<usize, Error> {
        let Document::Json { work, failure, .. } = self else { return Ok(0) };
        match &*failure.borrow() {
            Some(error) => Err(Error::new(format!("in {}, {error}", shown(key)))),
            None => Ok(flotilla_json::STEPS_MAX - work.borrow().steps_left()),
        }
    }

    /// The first value at this place, as a reply has it.
    pub(crate) fn shown_value(&self, location: &Location) -> Option<Bytes> {
        match self.find(location) {
            Found::Nothing => None,
            Found::Bytes(bytes) => Some(bytes.clone()),
            Found::Json(values) => match values[0] {
                Value::Null => None,
                Value::Bool(is_true) => Some(if *is_true { "1" } else { "0" }.into()),
                Value::String(string) => Some(string.clone().into()),
                value => Some(value.to_text().into()),
            },
        }
    }

    /// All names and values, as a reply has them.
    pub(crate) fn whole(&self) -> Vec<(Bytes, Bytes)> {
        match self {
            Document::Hash(hash) => hash.fields.clone(),
            Document::Json { text, .. } => vec![("$".into(), text.clone())],
        }
    }

    pub(crate) fn has_field_due_at(&self, time: Timestamp) -> bool {
        matches!(self, Document::Hash(Hash { first_deadline: Some(first), .. }) if *first <= time)
    }
}
