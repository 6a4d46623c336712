//! Where the first rows of a pipeline get their values.

use super::Pipeline;
use super::value::Value;
use crate::document::{Document, Found, Location};
use crate::error::shown;
use crate::fields::Fields;
use crate::limits::CONTENT_BYTES_MAX;
use crate::{Error, Kind, Number, Schema, Search};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};

#[derive(Debug)]
pub(crate) enum Source {
    Key,
    /// A position in the distances of the query.
    Distance(usize),
    /// The value by which `SORTBY` would sort this field. Most fields have it in their column.
    Field(usize),
    /// A field as its document has it.
    Original(usize),
    /// A value outside of the schema.
    Other(Location),
    /// A list of all names and values, in turns.
    All,
}

impl Pipeline {
    /// One for each source.
    pub(crate) fn values_in(
        &self,
        key: &Key,
        fields: &Fields,
        search: &Search,
    ) -> Result<Vec<Option<Value>>, Error> {
        let name = key.as_bytes();
        let (mut values, mut bytes) = (Vec::new(), 0);
        for (_, source) in &self.sources {
            let value = source.value_in(name, fields, search);
            bytes += value.as_ref().map_or(0, Value::bytes);
            if bytes > CONTENT_BYTES_MAX {
                let subject = format!("the content of {}", shown(name));
                return Err(Error::over_limit(subject, CONTENT_BYTES_MAX, "bytes"));
            }
            values.push(value);
        }
        match fields.document().fault() {
            Some(cause) => Err(Error::new(format!("in {}, {cause}", shown(name)))),
            None => Ok(values),
        }
    }
}

impl Source {
    /// For `LOAD`. It avoids the document if the column has the same value.
    pub(super) fn of_loaded(position: usize, schema: &Schema) -> Source {
        let field = &schema.fields[position];
        let is_same = match field.kind {
            Kind::Numeric => true,
            Kind::Tag { .. } | Kind::Text { .. } => {
                schema.value_type == ValueType::Hash
                    && (!field.is_sortable || field.is_unnormalized)
            }
            Kind::Geo | Kind::Vector(_) => false,
        };
        if is_same { Source::Field(position) } else { Source::Original(position) }
    }

    fn value_in(&self, key: &[u8], fields: &Fields, search: &Search) -> Option<Value> {
        let document = fields.document();
        match self {
            Source::Key => Some(Value::String(Bytes::copy_from_slice(key))),
            Source::Distance(position) => {
                search.query.distance(*position, fields).map(Value::of_float)
            }
            Source::Field(field) => {
                let bytes = Bytes::from(fields.sort_bytes(*field)?.into_owned());
                value_of_sort_bytes(bytes, &search.schema.fields[*field].kind)
            }
            Source::Original(field) => value_at(document, &search.schema.fields[*field].location),
            Source::Other(location) => value_at(document, location),
            Source::All => {
                let pairs = document.whole().into_owned().into_iter();
                Some(Value::List(pairs.flat_map(<[Bytes; 2]>::from).map(Value::String).collect()))
            }
        }
    }
}

/// `None` if the bytes are invalid.
pub(crate) fn value_of_sort_bytes(bytes: Bytes, kind: &Kind) -> Option<Value> {
    match kind {
        Kind::Numeric => Number::decode(&bytes).map(Value::Number),
        _ => Some(Value::String(bytes)),
    }
}

fn value_at(document: &Document, location: &Location) -> Option<Value> {
    let found = document.find(location);
    if let Found::Json(values) = &found
        && let flotilla_json::Value::Number(number) = &values[0]
    {
        return Some(Value::Number(Number::of_json(*number)));
    }
    found.shown().map(Value::String)
}
