//! The JSON fields for databases and collections, and the order of a collection's parts.

use crate::part::Part;
use crate::record::Record;
use anyhow::{Context, Error, anyhow, bail, ensure};
use flotilla_api::http::{parse_collection_type, parse_database};
use flotilla_api::printable::describe_key;
use flotilla_commands::transfer::Item;
use flotilla_commands::transfer::parse_items;
use flotilla_types::Space;
use flotilla_types::ValueType;

/// The JSON text of each field.
#[derive(Default)]
pub(super) struct CollectionFields<'a> {
    value_type: Option<&'a str>,
    items: Option<&'a str>,
    length: Option<&'a str>,
    part: Option<&'a str>,
    more: Option<&'a str>,
}

/// The previous record without its items, if more parts must follow it.
#[derive(Default)]
pub(super) struct PartOrder(Option<Record>);

pub(super) fn parse_db(json: &str) -> anyhow::Result<Space> {
    // pandas writes `3.0` if the column has gaps.
    let number = json.trim_matches('"');
    parse_database(number.trim_suffix(".0"))
        .map_err(|error| anyhow!("invalid `db`: {error}; give these keys another database"))
}

impl<'a> CollectionFields<'a> {
    /// Returns false if the field is unknown or repeated.
    pub(super) fn set(&mut self, name: &str, json: &'a str) -> bool {
        let field = match name {
            "type" => &mut self.value_type,
            "items" => &mut self.items,
            "length" => &mut self.length,
            "part" => &mut self.part,
            "more" => &mut self.more,
            _ => return false,
        };
        field.replace(json).is_none()
    }

    /// The part with its checked items. `None` if the record has no type.
    pub(super) fn finish(self) -> anyhow::Result<Option<(Part, Vec<u8>)>> {
        let Some(name) = self.value_type else { return Ok(None) };
        let value_type = parse_collection_type(name.trim_matches('"')).map_err(Error::msg)?;
        let items =
            self.items.context("missing items: a scan omits them, so use `flotilla export`")?;
        parse_items(value_type, items).map_err(Error::msg)?;
        let number = self.part.unwrap_or("1").parse().ok().context("`part` must be a number")?;
        let more = self.more.unwrap_or("false").parse::<bool>();
        let is_last = !more.ok().context("`more` must be true or false")?;
        Ok(Some((Part { value_type, number, is_last }, items.into())))
    }
}

impl Record {
    /// The deadlines of the fields, if it is a hash.
    pub fn field_deadlines(&self) -> Vec<u64> {
        if self.part.is_none_or(|part| part.value_type != ValueType::Hash) {
            return Vec::new();
        }
        let json = String::from_utf8_lossy(&self.value);
        if !json.contains("expires_at_ms") {
            return Vec::new();
        }
        let deadline = |item| match item {
            Item::Hash { expires_at_ms, .. } => expires_at_ms,
            _ => None,
        };
        parse_items(ValueType::Hash, &json).into_iter().flatten().filter_map(deadline).collect()
    }
}

impl PartOrder {
    /// `None` is the end of the input.
    pub(super) fn check(&mut self, record: Option<&Record>) -> anyhow::Result<()> {
        match (self.0.take(), record) {
            (Some(previous), _) => ensure!(
                record.is_some_and(|record| follows(record, &previous)),
                "line {}: the next part of {} is missing: the input is incomplete or reordered",
                previous.line,
                describe_key(previous.space, &previous.key)
            ),
            (None, Some(Record { line, part: Some(part), .. })) if part.number != 1 => {
                bail!(
                    "line {line}: part {} does not follow the earlier parts of its key",
                    part.number
                )
            }
            (None, _) => {}
        }
        if let Some(record @ Record { part: Some(Part { is_last: false, .. }), .. }) = record {
            self.0 = Some(Record { key: record.key.clone(), value: Vec::new(), ..*record });
        }
        Ok(())
    }
}

fn follows(record: &Record, previous: &Record) -> bool {
    let (Some(part), Some(before)) = (record.part, previous.part) else { return false };
    record.key == previous.key
        && record.space == previous.space
        && part.value_type == before.value_type
        && part.number == before.number + 1
}
