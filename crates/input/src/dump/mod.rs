//! Converts a collection as the dump tools of Redis write it: a `type`, and a `value` in the
//! natural JSON of that type. The tools differ only in their sorted sets.

#[cfg(test)]
mod tests;

use crate::object::{Object, kind, string};
use crate::part::Splitter;
use crate::record::{Record, excerpt, is_same_name};
use crate::{InputOptions, Warnings};
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_commands::stream::{StreamId, StreamItem};
use flotilla_commands::transfer::{Item, write_items};
use flotilla_types::ValueType;
use serde_json::value::RawValue;

/// What Ruby's redis-dump and RIOT write about a key beside its content.
const STATISTICS: [&str; 6] = ["size", "event", "time", "timestamp", "memoryUsage", "mem"];

pub(super) fn value_type_named(name: &str) -> Option<ValueType> {
    let name = name.as_bytes();
    ValueType::from_name(name).or_else(|| ValueType::from_redis_name(name))
}

pub(super) fn is_statistic(name: &str) -> bool {
    STATISTICS.iter().any(|known| is_same_name(name, known))
}

/// Ruby's redis-dump does not mark the output of `--base64`, but `size` is that of the original.
pub(super) fn may_be_base64(value: &[u8], size: &RawValue) -> bool {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=\n".contains(byte);
    let is_longer = size.get().parse().is_ok_and(|size: usize| size < value.len());
    is_longer && value.ends_with(b"\n") && value.iter().all(is_base64)
}

/// The parts of the collection in `json`. `head` has its key and expiry.
pub(super) fn to_parts(
    head: &Record,
    value_type: ValueType,
    json: &RawValue,
    options: &InputOptions,
    warnings: &mut Warnings,
) -> anyhow::Result<Vec<Record>> {
    let mut reader = ItemReader { line: head.line, options, warnings };
    let mut items = reader.items(value_type, json)?;
    let mut head = head.clone();
    if items.is_empty() && value_type == ValueType::Stream {
        // Unlike other collections, a stream exists without entries.
        let zero = StreamId::parse(b"0-0").expect("a valid id");
        let state = StreamItem::State { last_id: zero, max_deleted_id: zero, entries_added: 0 };
        items.push(Item::Stream(state));
    } else if items.is_empty() {
        warnings
            .add(head.line, "a collection has no items, so its key is skipped like an expired one");
        head.expires_at_ms = None;
        head.ttl_ms = Some(0);
    }
    let mut splitter = Splitter::new(value_type);
    let mut parts = Vec::new();
    let mut item_json = Vec::new();
    for item in items {
        item_json.clear();
        write_items(&mut item_json, &[item]);
        parts.extend(splitter.push(&item_json));
    }
    parts.push(splitter.finish());
    let to_record = |(part, value)| Record { part: Some(part), value, ..head.clone() };
    Ok(parts.into_iter().map(to_record).collect())
}

struct ItemReader<'a> {
    line: u64,
    options: &'a InputOptions,
    warnings: &'a mut Warnings,
}

impl ItemReader<'_> {
    fn items(&mut self, value_type: ValueType, json: &RawValue) -> anyhow::Result<Vec<Item>> {
        let is_object = json.get().starts_with('{');
        match value_type {
            ValueType::Hash if is_object => {
                let to_item = |(field, value)| Item::Hash { field, value, expires_at_ms: None };
                Ok(self.fields(json)?.into_iter().map(to_item).collect())
            }
            ValueType::Hash => {
                bail!("the value of a hash is {}: expected an object with its fields", kind(json))
            }
            ValueType::SortedSet if is_object => {
                let object: Object<'_> = serde_json::from_str(json.get())?;
                let to_item = |(member, json): (&str, _)| {
                    Ok(Item::SortedSet { member: member.to_owned().into(), score: score(json)? })
                };
                object.fields().map(to_item).collect()
            }
            _ => self.elements(value_type, json),
        }
    }

    fn elements(&mut self, value_type: ValueType, json: &RawValue) -> anyhow::Result<Vec<Item>> {
        let elements: Vec<&RawValue> = serde_json::from_str(json.get()).map_err(|_| {
            anyhow!("the value of a {} is {}: expected an array", value_type.name(), kind(json))
        })?;
        let mut items = Vec::with_capacity(elements.len());
        for (index, element) in elements.into_iter().enumerate() {
            let item = match value_type {
                ValueType::Set => self.bytes("member", element).map(|member| Item::Set { member }),
                ValueType::SortedSet => self.scored_member(element),
                ValueType::Stream => self.entry(element, items.last()),
                _ => self.bytes("item", element).map(|value| Item::List { value }),
            };
            items.push(item.with_context(|| format!("value[{index}]"))?);
        }
        Ok(items)
    }

    fn scored_member(&mut self, json: &RawValue) -> anyhow::Result<Item> {
        let expected = r#"expected ["member",1.5] or {"value":"member","score":1.5}"#;
        let (member, score_json) = if json.get().starts_with('{') {
            let object: Object<'_> = serde_json::from_str(json.get())?;
            let member = object.get("value").or_else(|| object.get("member"));
            member.zip(object.get("score")).context(expected)?
        } else {
            let pair = serde_json::from_str(json.get()).ok().context(expected)?;
            self.member_and_score(pair).context(expected)?
        };
        Ok(Item::SortedSet { member: self.bytes("member", member)?, score: score(score_json)? })
    }

    /// The string is the member.
    fn member_and_score<'a>(
        &mut self,
        [first, second]: [&'a RawValue; 2],
    ) -> Option<(&'a RawValue, &'a RawValue)> {
        match [first, second].map(|json| json.get().starts_with('"')) {
            [true, false] => Some((first, second)),
            [true, true] => {
                if score(first).is_ok() {
                    let warning = "a pair of two strings is read as a member and then its score";
                    self.warnings.add(self.line, warning);
                }
                Some((first, second))
            }
            [false, true] => {
                self.warnings.add(
                    self.line,
                    "npm's redis-dump cuts the fractions off scores: if a sorted set had any, use \
                     --from, or a dump without --json",
                );
                Some((second, first))
            }
            [false, false] => None,
        }
    }

    fn entry(&self, json: &RawValue, previous: Option<&Item>) -> anyhow::Result<Item> {
        let expected = r#"expected an entry such as {"id":"1-0","body":{"field":"value"}}"#;
        let object: Object<'_> = serde_json::from_str(json.get()).ok().context(expected)?;
        let (id, body) = object.get("id").zip(object.get("body")).context(expected)?;
        let id = StreamId::parse(id.get().trim_matches('"').as_bytes()).context(expected)?;
        if let Some(Item::Stream(StreamItem::Entry { id: last, .. })) = previous {
            ensure!(id > *last, "the id {id} is not above {last}: sort the entries");
        }
        ensure!(body.get().starts_with('{'), expected);
        let fields = self.fields(body)?;
        ensure!(!fields.is_empty(), expected);
        Ok(Item::Stream(StreamItem::Entry { id, fields }))
    }

    fn fields(&self, json: &RawValue) -> anyhow::Result<Vec<(Bytes, Bytes)>> {
        let object: Object<'_> = serde_json::from_str(json.get())?;
        let to_pair =
            |(name, json): (&str, _)| Ok((name.to_owned().into(), self.bytes(name, json)?));
        object.fields().map(to_pair).collect()
    }

    /// A number keeps its digits.
    fn bytes(&self, name: &str, json: &RawValue) -> anyhow::Result<Bytes> {
        if json.get().starts_with('"') {
            return Ok(string(name, json)?.into());
        }
        ensure!(
            self.options.json_values || json.get().parse::<f64>().is_ok(),
            "`{}` is {}, not a string: put it in quotes, or store its JSON text with --json-values",
            excerpt(name),
            kind(json)
        );
        Ok(json.get().to_owned().into())
    }
}

fn score(json: &RawValue) -> anyhow::Result<f64> {
    match json.get().trim_matches('"').parse::<f64>() {
        Ok(score) if !score.is_nan() => Ok(score),
        _ => bail!(
            "the score is {}: expected a number, or \"inf\" or \"-inf\" for an infinite one",
            excerpt(json.get())
        ),
    }
}
