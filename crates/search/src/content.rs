//! The names and values that a reply has for each document.

use crate::arguments::Arguments;
use crate::document::Location;
use crate::error::shown;
use crate::fields::Fields;
use crate::limits::{CONTENT_BYTES_MAX, FIELDS_MAX};
use crate::query::Query;
use crate::request::Property;
use crate::{Error, Schema, Search};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};

/// The memory of a name and its value in a reply, besides their bytes.
const PAIR_BYTES: usize = 96;

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Content(pub Vec<(Bytes, Bytes)>);

/// What `RETURN` and `NOCONTENT` ask for.
#[derive(Debug)]
pub(crate) enum Returned {
    Nothing,
    All,
    /// With their names in the reply.
    Listed(Vec<(Bytes, Source)>),
}

#[derive(Debug)]
pub(crate) enum Source {
    Property(Property),
    Key,
    /// A value outside of the schema.
    Other(Location),
}

impl Source {
    fn location(&self) -> Option<&Location> {
        if let Source::Other(location) = self { Some(location) } else { None }
    }
}

impl Content {
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| PAIR_BYTES + name.len() + value.len()).sum()
    }
}

impl Returned {
    pub(crate) fn parse(words: &[Bytes], schema: &Schema, query: &Query) -> Result<Self, Error> {
        let mut arguments = Arguments::new(words);
        let mut listed: Vec<(Bytes, Source)> = Vec::new();
        let mut count = 0;
        while let Some(word) = arguments.next() {
            let name = if arguments.skip("AS") { arguments.value("AS")? } else { word };
            count += 1;
            if count > FIELDS_MAX {
                return Err(Error::over_limit("RETURN", FIELDS_MAX, "fields"));
            }
            if listed.iter().any(|(other, _)| other == name) {
                continue;
            }
            let source = match Property::named(word, schema, query) {
                Some(property) => Source::Property(property),
                None if word == "__key" => Source::Key,
                // Clients also list names that no document has.
                None if schema.value_type == ValueType::Json && !word.starts_with(b"$") => continue,
                None => Source::Other(Location::parse(word, schema.value_type)?),
            };
            listed.push((name.clone(), source));
            Location::check_patterns(listed.iter().filter_map(|(_, own)| own.location()))?;
        }
        Ok(if words.is_empty() { Returned::Nothing } else { Returned::Listed(listed) })
    }
}

impl Search<'_> {
    pub(crate) fn content(&self, key: &Key, fields: &Fields) -> Result<Content, Error> {
        let mut content = Content::default();
        let mut bytes = 0;
        let mut add = |name: &Bytes, value: Option<Bytes>| {
            let Some(value) = value else { return Ok(()) };
            bytes += PAIR_BYTES + name.len() + value.len();
            if bytes > CONTENT_BYTES_MAX {
                let subject = format!("the content of {}", shown(key.as_bytes()));
                return Err(Error::over_limit(subject, CONTENT_BYTES_MAX, "bytes"));
            }
            content.0.push((name.clone(), value));
            Ok(())
        };
        match &self.returned {
            Returned::Nothing => {}
            Returned::Listed(listed) => {
                for (name, source) in listed {
                    let value = match source {
                        Source::Property(property) => self.shown_value(*property, fields),
                        Source::Key => Some(key.to_bytes()),
                        Source::Other(location) => fields.document().shown_value(location),
                    };
                    add(name, value)?;
                }
            }
            Returned::All => {
                let leading = self.leading_values(fields);
                for (name, value) in &leading {
                    add(name, Some(value.clone()))?;
                }
                for (name, value) in fields.document().whole().iter() {
                    if leading.iter().all(|(other, _)| other != name) {
                        add(name, Some(value.clone()))?;
                    }
                }
            }
        }
        match fields.document().fault() {
            Some(cause) => Err(Error::new(format!("in {}, {cause}", shown(key.as_bytes())))),
            None => Ok(content),
        }
    }

    /// As in Redis, the named distances and the field of `SORTBY` precede a whole document.
    fn leading_values(&self, fields: &Fields) -> Vec<(Bytes, Bytes)> {
        let mut properties: Vec<_> = self
            .query
            .named_distances()
            .map(|(position, name)| (name, Property::Distance(position)))
            .collect();
        if let Some(property @ Property::Field(field)) = self.sort_by {
            properties.push((&self.schema.fields[field].name, property));
        }
        let with_value = |(name, property): (&Bytes, _)| {
            Some((name.clone(), self.shown_value(property, fields)?))
        };
        properties.into_iter().filter_map(with_value).collect()
    }

    fn shown_value(&self, property: Property, fields: &Fields) -> Option<Bytes> {
        match property {
            Property::Field(field) => {
                fields.document().shown_value(&self.schema.fields[field].location)
            }
            Property::Distance(position) => {
                self.query.distance(position, fields).map(show_distance)
            }
        }
    }
}

/// With 12 significant digits, as in Redis.
fn show_distance(distance: f64) -> Bytes {
    let rounded: f64 = format!("{distance:.11e}").parse().expect("it was a number before");
    let is_plain = rounded == 0.0 || (1e-4..1e17).contains(&rounded.abs());
    if is_plain { rounded.to_string().into() } else { format!("{rounded:e}").into() }
}
