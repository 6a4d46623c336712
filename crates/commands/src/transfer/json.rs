//! Items as JSON objects. `docs/reference/http-api.md` lists their fields.

use super::Item;
use crate::stream::{StreamId, StreamItem};
use bytes::Bytes;
use flotilla_api::http::{EXPIRES_AT_MS_MAX, check_expires_at_ms, parse_exact_integer};
use flotilla_api::http::{Text, bytes_from_field, write_compact_field};
use flotilla_types::ValueType;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt::{self, Display};

/// The items of one put.
pub const ITEMS_MAX: usize = 10_000;
/// The fields of one entry of a stream.
const ENTRY_FIELDS_MAX: usize = 100_000;
/// More than any item has.
const OBJECT_FIELDS_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 40;

/// Appends items to a JSON list that `out` has opened.
pub fn write_items(out: &mut Vec<u8>, items: &[Item]) {
    for item in items {
        let object = Writer::open(out);
        let object = match item {
            Item::Hash { field, value, expires_at_ms } => object
                .bytes("field", field)
                .bytes("value", value)
                .optional("expires_at_ms", *expires_at_ms),
            Item::List { value } => object.bytes("value", value),
            Item::Set { member } => object.bytes("member", member),
            Item::SortedSet { member, score } => object.bytes("member", member).score(*score),
            Item::Stream(item) => write_stream_item(object, item),
        };
        object.close();
    }
}

fn write_stream_item<'a>(object: Writer<'a>, item: &StreamItem) -> Writer<'a> {
    match item {
        StreamItem::Entry { id, fields } => {
            let object = object.quoted("id", id).plain("fields", '[');
            for (field, value) in fields {
                Writer::open(object.0).bytes("field", field).bytes("value", value).close();
            }
            object.0.push(b']');
            object
        }
        StreamItem::State { last_id, max_deleted_id, entries_added } => object
            .quoted("last_id", last_id)
            .quoted("max_deleted_id", max_deleted_id)
            .plain("entries_added", entries_added),
        StreamItem::Group { name, last_id, entries_read } => object
            .bytes("group", name)
            .quoted("last_id", last_id)
            .optional("entries_read", *entries_read),
        StreamItem::Consumer { group, name, seen_ms, active_ms } => object
            .bytes("group", group)
            .bytes("consumer", name)
            .plain("seen_at_ms", seen_ms)
            .optional("active_at_ms", *active_ms),
        StreamItem::Pending { group, id, consumer, delivered_ms, deliveries } => object
            .bytes("group", group)
            .bytes("consumer", consumer)
            .quoted("id", id)
            .plain("delivered_at_ms", delivered_ms)
            .plain("deliveries", deliveries),
    }
}

/// An open object.
struct Writer<'a>(&'a mut Vec<u8>);

impl<'a> Writer<'a> {
    fn open(out: &'a mut Vec<u8>) -> Self {
        separate(out).push(b'{');
        Writer(out)
    }

    fn bytes(self, name: &str, bytes: &[u8]) -> Self {
        write_compact_field(separate(self.0), name, bytes);
        self
    }

    fn plain(self, name: &str, json: impl Display) -> Self {
        separate(self.0).extend_from_slice(format!("\"{name}\":{json}").as_bytes());
        self
    }

    fn quoted(self, name: &str, text: impl Display) -> Self {
        self.plain(name, format_args!("\"{text}\""))
    }

    fn optional(self, name: &str, number: Option<u64>) -> Self {
        if let Some(number) = number { self.plain(name, number) } else { self }
    }

    /// JSON has no infinite numbers.
    fn score(self, score: f64) -> Self {
        if !score.is_finite() {
            return self.quoted("score", score);
        }
        self.plain("score", format!("{score:?}").trim_end_matches(".0"))
    }

    fn close(self) {
        self.0.push(b'}');
    }
}

fn separate(out: &mut Vec<u8>) -> &mut Vec<u8> {
    if !matches!(out.last(), None | Some(b'[' | b'{')) {
        out.push(b',');
    }
    out
}

/// Parses a JSON list of at most [`ITEMS_MAX`] items.
///
/// # Errors
/// With the position of the first invalid item.
pub fn parse_items(value_type: ValueType, json: &str) -> Result<Vec<Item>, String> {
    parse_list("items", json, ITEMS_MAX, |object| {
        Ok(match value_type {
            ValueType::String => return Err("a string has no items".to_owned()),
            ValueType::Json => return Err("a document has no items".to_owned()),
            ValueType::Hash => Item::Hash {
                field: object.bytes("field")?,
                value: object.bytes("value")?,
                expires_at_ms: object.deadline("expires_at_ms")?,
            },
            ValueType::List => Item::List { value: object.bytes("value")? },
            ValueType::Set => Item::Set { member: object.bytes("member")? },
            ValueType::SortedSet => {
                Item::SortedSet { member: object.bytes("member")?, score: object.score()? }
            }
            ValueType::Stream => Item::Stream(parse_stream_item(object)?),
        })
    })
}

fn parse_stream_item(object: &mut Object<'_>) -> Result<StreamItem, String> {
    Ok(match (object.has("group"), object.has("consumer"), object.has("id")) {
        (false, _, false) if object.has("last_id") => StreamItem::State {
            last_id: object.id("last_id")?,
            max_deleted_id: object.id("max_deleted_id")?,
            entries_added: object.number("entries_added")?,
        },
        (false, ..) => {
            let id = object.id("id")?;
            let fields = parse_list("fields", object.json("fields")?, ENTRY_FIELDS_MAX, |pair| {
                Ok((pair.bytes("field")?, pair.bytes("value")?))
            })?;
            if fields.is_empty() {
                return Err("fields is empty".to_owned());
            }
            StreamItem::Entry { id, fields }
        }
        (true, false, _) => StreamItem::Group {
            name: object.bytes("group")?,
            last_id: object.id("last_id")?,
            entries_read: object.optional_number("entries_read")?,
        },
        (true, true, false) => StreamItem::Consumer {
            group: object.bytes("group")?,
            name: object.bytes("consumer")?,
            seen_ms: object.number("seen_at_ms")?,
            active_ms: object.optional_number("active_at_ms")?,
        },
        (true, true, true) => StreamItem::Pending {
            group: object.bytes("group")?,
            id: object.id("id")?,
            consumer: object.bytes("consumer")?,
            delivered_ms: object.number("delivered_at_ms")?,
            deliveries: object.number("deliveries")?,
        },
    })
}

/// `parse` must take all fields of each object.
fn parse_list<T>(
    name: &str,
    json: &str,
    length_max: usize,
    parse: impl Fn(&mut Object<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let elements = serde_json::Deserializer::from_str(json)
        .deserialize_seq(Elements { length_max })
        .map_err(|_| format!("{name}: expected a list of at most {length_max} objects"))?;
    let parse_element = |element: &RawValue| -> Result<T, String> {
        let mut object = element
            .deserialize_map(Object(Vec::new()))
            .map_err(|_| "expected an object with the fields of one item")?;
        let parsed = parse(&mut object)?;
        match object.0.first() {
            Some((Text(name), _)) => Err(format!("unexpected field `{name:.NAME_CHARS_MAX$}`")),
            None => Ok(parsed),
        }
    };
    let mut list = Vec::with_capacity(elements.len());
    for (place, element) in elements.into_iter().enumerate() {
        list.push(parse_element(element).map_err(|error| format!("{name}[{place}]: {error}"))?);
    }
    Ok(list)
}

/// The fields that are not taken yet.
struct Object<'a>(Vec<(Text<'a>, &'a RawValue)>);

impl<'a> Object<'a> {
    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(field, _)| field.0.trim_end_matches("_b64") == name)
    }

    fn take(&mut self, name: &str, suffix: &str) -> Option<&'a RawValue> {
        let place =
            self.0.iter().position(|(field, _)| field.0.strip_suffix(suffix) == Some(name))?;
        Some(self.0.remove(place).1)
    }

    fn json(&mut self, name: &str) -> Result<&'a str, String> {
        self.take(name, "").map(RawValue::get).ok_or_else(|| format!("{name} is missing"))
    }

    fn bytes(&mut self, name: &str) -> Result<Bytes, String> {
        let mut text = |suffix| {
            let text = self.take(name, suffix).map(Text::deserialize).transpose();
            text.map_err(|_| format!("{name}{suffix} must be a string"))
        };
        let bytes = bytes_from_field(name, text("")?, text("_b64")?)?;
        bytes.map(Bytes::from).ok_or_else(|| format!("{name} or {name}_b64 is missing"))
    }

    fn number(&mut self, name: &str) -> Result<u64, String> {
        self.json(name)?.parse().map_err(|_| format!("{name} must be a whole number from 0"))
    }

    fn optional_number(&mut self, name: &str) -> Result<Option<u64>, String> {
        self.has(name).then(|| self.number(name)).transpose()
    }

    /// It has the forms of a key's deadline, but may be as late as Redis allows.
    fn deadline(&mut self, name: &str) -> Result<Option<u64>, String> {
        let text = self.take(name, "").map_or("", |json| json.get().trim_matches('"').trim());
        if matches!(text, "" | "null") {
            return Ok(None);
        }
        let ms = parse_exact_integer(text)
            .ok_or_else(|| format!("{name} must be a whole number from 0"))?;
        if ms > i64::MAX as u64 {
            return Err(format!("{name} must be at most {}", i64::MAX));
        }
        check_expires_at_ms(ms.min(EXPIRES_AT_MS_MAX))?;
        Ok(Some(ms))
    }

    fn id(&mut self, name: &str) -> Result<StreamId, String> {
        StreamId::parse(self.json(name)?.trim_matches('"').as_bytes())
            .ok_or_else(|| format!("{name} must be an id such as \"1700000000000-0\""))
    }

    /// The parser of `serde_json` may change the last bit.
    fn score(&mut self) -> Result<f64, String> {
        match self.json("score")?.trim_matches('"').parse::<f64>() {
            Ok(score) if !score.is_nan() => Ok(score),
            _ => Err("score must be a number, \"inf\" or \"-inf\"".to_owned()),
        }
    }
}

impl<'de> Visitor<'de> for Object<'de> {
    type Value = Object<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Object<'de>, A::Error> {
        while self.0.len() <= OBJECT_FIELDS_MAX {
            let Some(field) = map.next_entry()? else { return Ok(self) };
            self.0.push(field);
        }
        Err(Error::custom("too many fields"))
    }
}

/// Splits a list without parsing its elements.
struct Elements {
    length_max: usize,
}

impl<'de> Visitor<'de> for Elements {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        while elements.len() <= self.length_max {
            let Some(element) = list.next_element()? else { return Ok(elements) };
            elements.push(element);
        }
        Err(Error::custom("too many elements"))
    }
}
