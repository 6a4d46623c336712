//! The values of a document, as the fields of a schema see them. Each is read at its first use.

use crate::arguments::parse_number;
use crate::document::{Document, Found};
use crate::place::Place;
use crate::text::{Words, lower_case};
use crate::{Field, Kind, Schema, SortValue, VectorFormat};
use flotilla_json::Value;
use std::borrow::Cow;
use std::cell::OnceCell;

pub(crate) struct Fields<'a> {
    schema: &'a Schema,
    document: &'a Document,
    /// `None` if a value does not fit its field.
    values: Vec<OnceCell<Option<Values<'a>>>>,
    words: Vec<OnceCell<Vec<Words>>>,
}

/// A path can select several values, and an array has several.
enum Values<'a> {
    Missing,
    Strings(Vec<&'a [u8]>),
    Numbers(Vec<f64>),
    Places(Vec<Place>),
    /// Packed as in a query.
    Vectors(Vec<Cow<'a, [u8]>>),
}

impl<'a> Fields<'a> {
    pub(crate) fn new(schema: &'a Schema, document: &'a Document) -> Fields<'a> {
        let values = schema.fields.iter().map(|_| OnceCell::new()).collect();
        let words = schema.fields.iter().map(|_| OnceCell::new()).collect();
        Fields { schema, document, values, words }
    }

    pub(crate) fn schema(&self) -> &'a Schema {
        self.schema
    }

    pub(crate) fn document(&self) -> &'a Document {
        self.document
    }

    /// A field whose value does not fit. Such a document is not in the index.
    pub(crate) fn first_invalid(&self) -> Option<&'a Field> {
        let position = (0..self.values.len()).find(|field| self.values(*field).is_none())?;
        Some(&self.schema.fields[position])
    }

    pub(crate) fn is_missing(&self, field: usize) -> bool {
        matches!(self.values(field), Some(Values::Missing))
    }

    pub(crate) fn strings(&self, field: usize) -> &[&'a [u8]] {
        if let Some(Values::Strings(strings)) = self.values(field) { strings } else { &[] }
    }

    pub(crate) fn numbers(&self, field: usize) -> &[f64] {
        if let Some(Values::Numbers(numbers)) = self.values(field) { numbers } else { &[] }
    }

    pub(crate) fn places(&self, field: usize) -> &[Place] {
        if let Some(Values::Places(places)) = self.values(field) { places } else { &[] }
    }

    pub(crate) fn vectors(&self, field: usize) -> &[Cow<'a, [u8]>] {
        if let Some(Values::Vectors(vectors)) = self.values(field) { vectors } else { &[] }
    }

    /// Without the spaces around them, and in lower case unless the field is case-sensitive.
    pub(crate) fn tags(&self, field: usize) -> impl Iterator<Item = Cow<'a, [u8]>> {
        let Kind::Tag { separator, is_case_sensitive } = self.schema.fields[field].kind else {
            unreachable!("the parser checks the kind of a field")
        };
        let split = move |string: &&'a [u8]| string.split(move |byte| Some(*byte) == separator);
        let tags = self.strings(field).iter().flat_map(split).map(<[u8]>::trim_ascii);
        tags.map(move |tag| if is_case_sensitive { Cow::Borrowed(tag) } else { lower_case(tag) })
    }

    /// For each of its texts. A phrase does not continue in the next one.
    pub(crate) fn words(&self, field: usize) -> &[Words] {
        let words_of = |text: &&[u8]| {
            let is_paid = self.document.pay_for_bytes(size_of::<Words>() + 2 * text.len());
            is_paid.then(|| Words::of(text, &self.schema.stopwords))
        };
        self.words[field].get_or_init(|| self.strings(field).iter().map_while(words_of).collect())
    }

    /// The first value of the field.
    pub(crate) fn sort_value(&self, field: usize) -> Option<SortValue> {
        let definition = &self.schema.fields[field];
        match self.values(field)? {
            Values::Numbers(numbers) => numbers.first().copied().map(SortValue::Number),
            Values::Strings(strings) => {
                let first = *strings.first()?;
                let ignores_case = definition.is_sortable && !definition.is_unnormalized;
                let value = if ignores_case { lower_case(first) } else { Cow::Borrowed(first) };
                Some(SortValue::String(value.into_owned()))
            }
            Values::Places(_) => {
                Some(SortValue::String(self.document.shown_value(&definition.location)?.into()))
            }
            Values::Missing | Values::Vectors(_) => None,
        }
    }

    fn values(&self, field: usize) -> Option<&Values<'a>> {
        let definition = &self.schema.fields[field];
        let read = || match self.document.find(&definition.location) {
            Found::Bytes(bytes) if self.pay_for_bytes(bytes, &definition.kind) => {
                Values::of_bytes(bytes, &definition.kind)
            }
            Found::Json(selected) if selected.iter().all(|value| self.pay_for_json(value)) => {
                Values::of_json(&selected, &definition.kind)
            }
            _ => Some(Values::Missing),
        };
        self.values[field].get_or_init(read).as_ref()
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
            Kind::Numeric => Values::Numbers(vec![parse_number(bytes)?]),
            Kind::Geo => Values::Places(vec![Place::parse(bytes)?]),
            Kind::Vector(format) if bytes.len() != format.blob_bytes() => return None,
            Kind::Vector(_) => Values::Vectors(vec![bytes.into()]),
        })
    }

    /// Nulls are skipped.
    fn of_json(selected: &[&'a Value], kind: &Kind) -> Option<Values<'a>> {
        let items_of = |value: &&'a Value| match value {
            Value::Array(items) if !is_vector(items, kind) => items.as_slice(),
            _ => std::slice::from_ref(*value),
        };
        let items = selected.iter().flat_map(items_of).filter(|item| **item != Value::Null);
        let tag = |item: &'a Value| match item {
            Value::Bool(true) => Some(&b"true"[..]),
            Value::Bool(false) => Some(&b"false"[..]),
            _ => string(item),
        };
        let place = |item| Place::parse(string(item)?);
        Some(match kind {
            Kind::Tag { .. } => Values::Strings(items.map(tag).collect::<Option<_>>()?),
            Kind::Text { .. } => Values::Strings(items.map(string).collect::<Option<_>>()?),
            Kind::Numeric => Values::Numbers(items.map(number).collect::<Option<_>>()?),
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
