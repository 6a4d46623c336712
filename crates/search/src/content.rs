//! The names and values that a reply has for each document.

use crate::arguments::Arguments;
use crate::document::Location;
use crate::error::shown;
use crate::fields::Fields;
use crate::limits::{CONTENT_BYTES_MAX, FIELDS_MAX};
use crate::meter::Meter;
use crate::query::Query;
use crate::request::Property;
use crate::stop::Stop;
use crate::{Error, Schema, Search};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};
use std::collections::BTreeSet;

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
    pub(crate) fn content(
        &self,
        key: &Key,
        fields: &Fields,
        meter: &Meter,
    ) -> Result<Content, Stop> {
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
        for field in &self.highlighting.html_fields {
            add(&self.schema.fields[*field].name, Some(self.html(*field, fields, meter)?))?;
        }
        let highlighted = |field: Option<usize>| {
            field.map_or(Ok(None), |own| self.highlighted(own, fields, meter))
        };
        match &self.returned {
            Returned::Nothing => {}
            Returned::Listed(listed) => {
                for (name, source) in listed {
                    let value = match source {
                        _ if let Some(text) = highlighted(self.field_of(source))? => Some(text),
                        Source::Property(property) => self.shown_value(*property, fields),
                        Source::Key => Some(key.to_bytes()),
                        Source::Other(location) => fields.document().shown_value(location),
                    };
                    add(name, value)?;
                }
            }
            Returned::All => {
                let mut names = Vec::new();
                for (name, property) in self.leading_properties() {
                    let value = highlighted(self.field_of(&Source::Property(property)))?;
                    let value = value.or_else(|| self.shown_value(property, fields));
                    if value.is_some() {
                        names.push(name);
                    }
                    add(name, value)?;
                }
                for (name, value) in fields.document().whole().iter() {
                    if !names.contains(&name) {
                        let is_hash = self.schema.value_type == ValueType::Hash;
                        let field = self.highlighting.field_at(name).filter(|_| is_hash);
                        add(name, highlighted(field)?.or_else(|| Some(value.clone())))?;
                    }
                }
            }
        }
        match fields.document().fault() {
            Some(cause) => Err(Error::new(format!("in {}, {cause}", shown(key.as_bytes()))).into()),
            None => Ok(content),
        }
    }

    fn field_of(&self, source: &Source) -> Option<usize> {
        match source {
            Source::Property(Property::Field(field)) => Some(*field),
            Source::Other(location) => self.highlighting.field_at(location.identifier()),
            Source::Property(Property::Distance(_)) | Source::Key => None,
        }
    }

    /// As in Redis, the named distances and the field of `SORTBY` precede a whole document. So do
    /// the highlighted fields of a JSON document, which itself stays unchanged.
    fn leading_properties(&self) -> Vec<(&Bytes, Property)> {
        let mut fields = BTreeSet::new();
        if let Some(Property::Field(field)) = self.sort_by {
            fields.insert(field);
        }
        if self.schema.value_type == ValueType::Json {
            fields.extend(self.highlighting.fields());
        }
        let of_distance = |(position, name)| (name, Property::Distance(position));
        let of_field = |field: usize| (&self.schema.fields[field].name, Property::Field(field));
        let distances = self.query.named_distances().map(of_distance);
        distances.chain(fields.into_iter().map(of_field)).collect()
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
