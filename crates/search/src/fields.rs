//! The values of a document, as the fields of a schema see them. Each is read at its first use.

use crate::arguments::parse_weight;
use crate::document::{Document, Found};
use crate::error::shown;
use crate::place::Place;
use crate::text::{lower_case, normalize_tag};
use crate::{Field, Kind, Language, Number, Schema, VectorFormat};
use flotilla_json::Value;
use std::borrow::Cow;
use std::cell::OnceCell;
use xxhash_rust::xxh3::Xxh3Default;

/// What a text or a list of tags costs, besides its bytes.
const STRING_BYTES: usize = 48;

pub(crate) struct Fields<'a> {
    schema: &'a Schema,
    document: &'a Document,
    /// `None` if a value does not fit its field.
    values: Vec<OnceCell<Option<Values<'a>>>>,
    score: OnceCell<f64>,
    language: OnceCell<Language>,
    is_rejected: OnceCell<bool>,
}

/// A path can select several values, and an array has several.
enum Values<'a> {
    Missing,
    Strings(Vec<&'a [u8]>),
    Numbers(Vec<Number>),
    Places(Vec<Place>),
    /// Packed as in a query.
    Vectors(Vec<Cow<'a, [u8]>>),
}

impl<'a> Fields<'a> {
    pub(crate) fn new(schema: &'a Schema, document: &'a Document) -> Fields<'a> {
        let values = schema.fields.iter().map(|_| OnceCell::new()).collect();
        let (score, language, is_rejected) = Default::default();
        Fields { schema, document, values, score, language, is_rejected }
    }

    pub(crate) fn document(&self) -> &'a Document {
        self.document
    }

    /// Whether no search finds the document. That depends only on its value and on the schema.
    pub(crate) fn is_rejected(&self) -> bool {
        *self.is_rejected.get_or_init(|| {
            self.score();
            self.language();
            self.first_invalid().is_some() || self.document.has_failed()
        })
    }

    /// Why it is rejected.
    pub(crate) fn rejection(&self) -> Option<String> {
        if !self.is_rejected() {
            return None;
        }
        self.document.fault().or_else(|| {
            let field = self.first_invalid()?;
            let (kind, name) = (field.kind.name(), shown(&field.name));
            Some(format!("a value does not fit the {kind} field `{name}`"))
        })
    }

    /// The factor of its scores.
    pub(crate) fn score(&self) -> f64 {
        let own = |location| parse_weight(&self.document.shown_value(location)?);
        let read = || self.schema.score_field.as_ref().and_then(own).unwrap_or(self.schema.score);
        // Both zeros must sort alike.
        self.score.get_or_init(read).abs()
    }

    /// That of its texts. As in Redis, a name that is unknown stands for that of the index.
    pub(crate) fn language(&self) -> Language {
        let own = |location| Language::named(&self.document.shown_value(location)?);
        let read = || self.schema.language_field.as_ref().and_then(own);
        *self.language.get_or_init(|| read().unwrap_or(self.schema.language))
    }

    /// Adds all values. It must not be rejected.
    pub(crate) fn hash(&self, hasher: &mut Xxh3Default) {
        let mut add = |kind: u8, bytes: &[u8]| {
            hasher.update(&((bytes.len() as u64) << 8 | u64::from(kind)).to_le_bytes());
            hasher.update(bytes);
        };
        add(0, &self.score().to_le_bytes());
        if self.schema.language_field.is_some() {
            add(0, self.language().name().as_bytes());
        }
        for field in 0..self.values.len() {
            add(0, &[self.is_missing(field).into()]);
            self.strings(field).iter().for_each(|string| add(1, string));
            self.numbers(field).iter().for_each(|number| add(2, number.as_bytes()));
            self.places(field).iter().for_each(|place| add(3, &place.encode()));
            self.vectors(field).iter().for_each(|vector| add(4, vector));
        }
    }

    fn first_invalid(&self) -> Option<&'a Field> {
        let position = (0..self.values.len()).find(|field| self.values(*field).is_none())?;
        Some(&self.schema.fields[position])
    }

    pub(crate) fn is_missing(&self, field: usize) -> bool {
        matches!(self.values(field), Some(Values::Missing))
    }

    pub(crate) fn strings(&self, field: usize) -> &[&'a [u8]] {
        if let Some(Values::Strings(strings)) = self.values(field) { strings } else { &[] }
    }

    pub(crate) fn numbers(&self, field: usize) -> &[Number] {
        if let Some(Values::Numbers(numbers)) = self.values(field) { numbers } else { &[] }
    }

    pub(crate) fn places(&self, field: usize) -> &[Place] {
        if let Some(Values::Places(places)) = self.values(field) { places } else { &[] }
    }

    pub(crate) fn vectors(&self, field: usize) -> &[Cow<'a, [u8]>] {
        if let Some(Values::Vectors(vectors)) = self.values(field) { vectors } else { &[] }
    }

    /// Without the spaces around them, and normalized.
    pub(crate) fn tags(&self, field: usize) -> impl Iterator<Item = Cow<'a, [u8]>> {
        let Kind::Tag { separator, is_case_sensitive } = self.schema.fields[field].kind else {
            unreachable!("the parser checks the kind of a field")
        };
        let split = move |string: &&'a [u8]| string.split(move |byte| Some(*byte) == separator);
        let tags = self.strings(field).iter().flat_map(split).map(<[u8]>::trim_ascii);
        tags.map(move |tag| normalize_tag(tag, is_case_sensitive))
    }

    /// The first value of the field, as bytes that have the order of `SORTBY`.
    pub(crate) fn sort_bytes(&self, field: usize) -> Option<Cow<'_, [u8]>> {
        let definition = &self.schema.fields[field];
        match self.values(field)? {
            Values::Numbers(numbers) => Some(numbers.first()?.as_bytes().into()),
            Values::Strings(strings) => {
                let first = *strings.first()?;
                let ignores_case = definition.is_sortable && !definition.is_unnormalized;
                Some(if ignores_case { lower_case(first) } else { first.into() })
            }
            Values::Places(_) => {
                Some(self.document.shown_value(&definition.location)?.to_vec().into())
            }
            Values::Missing | Values::Vectors(_) => None,
        }
    }

    /// The content of [`crate::entry::Column::Field`].
    pub(crate) fn column_value(&self, field: usize) -> Option<Cow<'_, [u8]>> {
        let all: Vec<u8> = match self.values(field)? {
            Values::Numbers(all) => all.iter().flat_map(Number::as_bytes).copied().collect(),
            Values::Places(all) => all.iter().flat_map(|place| place.encode()).collect(),
            _ => return self.sort_bytes(field),
        };
        (!all.is_empty()).then_some(all.into())
    }

    fn values(&self, field: usize) -> Option<&Values<'a>> {
        let definition = &self.schema.fields[field];
        let read = || match self.document.find(&definition.location) {
            Found::Bytes(bytes) if self.pay_for_bytes(bytes, &definition.kind) => {
                Values::of_bytes(bytes, &definition.kind)
            }
            Found::Json(selected) if selected.iter().all(|value| self.pay_for_json(value)) => {
                Values::of_json(selected, &definition.kind)
            }
            _ => Some(Values::Missing),
        };
        let read_and_pay = || {
            let values = read();
            // The words and tags are paid for now, whether or not a search needs them.
            if let Some(Values::Strings(strings)) = &values {
                let bytes = strings.iter().map(|string| STRING_BYTES + 2 * string.len()).sum();
                self.document.pay_for_bytes(bytes);
            }
            values
        };
        self.values[field].get_or_init(read_and_pay).as_ref()
    }

    fn pay_for_bytes(&self, bytes: &[u8], kind: &Kind) -> bool {
        matches!(kind, Kind::Tag { .. } | Kind::Text { .. })
            || self.document.pay_for_bytes(2 * bytes.len())
    }

    /// A path can select the same large array many times.
    fn pay_for_json(&self, value: &Value) -> bool {
        let size = value.size();
        self.document.pay(2 * size.values) && self.document.pay_for_comparisons(size.string_bytes)
    }
}

impl<'a> Values<'a> {
    fn of_bytes(bytes: &'a [u8], kind: &Kind) -> Option<Values<'a>> {
        Some(match kind {
            Kind::Tag { .. } | Kind::Text { .. } => Values::Strings(vec![bytes]),
            Kind::Numeric => Values::Numbers(vec![Number::parse(bytes)?]),
            Kind::Geo => Values::Places(vec![Place::parse(bytes)?]),
            Kind::Vector(format) if bytes.len() != format.blob_bytes() => return None,
            Kind::Vector(_) => Values::Vectors(vec![bytes.into()]),
        })
    }

    /// Nulls are skipped.
    fn of_json(selected: &'a [Value], kind: &Kind) -> Option<Values<'a>> {
        let items_of = |value: &'a Value| match value {
            Value::Array(items) if !is_vector(items, kind) => items.as_slice(),
            _ => std::slice::from_ref(value),
        };
        let items = selected.iter().flat_map(items_of).filter(|item| **item != Value::Null);
        let tag = |item: &'a Value| match item {
            Value::Bool(true) => Some(&b"true"[..]),
            Value::Bool(false) => Some(&b"false"[..]),
            _ => string(item),
        };
        let exact = |item: &Value| match item {
            Value::Number(number) => Some(Number::of_json(*number)),
            _ => None,
        };
        let place = |item| Place::parse(string(item)?);
        Some(match kind {
            Kind::Tag { .. } => Values::Strings(items.map(tag).collect::<Option<_>>()?),
            Kind::Text { .. } => Values::Strings(items.map(string).collect::<Option<_>>()?),
            Kind::Numeric => Values::Numbers(items.map(exact).collect::<Option<_>>()?),
            Kind::Geo => Values::Places(items.map(place).collect::<Option<_>>()?),
            Kind::Vector(format) => {
                Values::Vectors(items.map(|item| vector(item, format)).collect::<Option<_>>()?)
            }
        })
    }
}

/// Whether the array is one value of its field.
fn is_vector(items: &[Value], kind: &Kind) -> bool {
    matches!(kind, Kind::Vector(_)) && items.first().and_then(number).is_some()
}

fn vector(value: &Value, format: &VectorFormat) -> Option<Cow<'static, [u8]>> {
    let Value::Array(items) = value else { return None };
    let numbers: Vec<f64> = items.iter().map(number).collect::<Option<_>>()?;
    format.pack(&numbers).map(Cow::Owned)
}

fn string(value: &Value) -> Option<&[u8]> {
    if let Value::String(string) = value { Some(string.as_bytes()) } else { None }
}

fn number(value: &Value) -> Option<f64> {
    if let Value::Number(number) = value { Some(number.to_f64()) } else { None }
}
