//! `JSON.DEL` and `JSON.CLEAR`.

use super::document::{Document, outermost, stored_text};
use super::{Target, count};
use crate::arguments::Arguments;
use crate::{Context, Stop};
use flotilla_api::redis::Value;
use flotilla_json::{Number, Value as Json};
use std::collections::BTreeMap;

pub(super) fn delete(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key = arguments.key()?;
    let text = stored_text(cx, &key)?;
    let path = Target::optional(cx, arguments)?.path;
    let Some(text) = text else { return Ok(count(0)) };
    if path.is_root() {
        return cx.delete(&key).map(|_| count(1));
    }
    let mut document = Document::parse(cx, &key, text)?;
    let locations = outermost(document.locate(cx, &path)?);
    if locations.is_empty() {
        return Ok(count(0));
    }
    let mut by_parent: BTreeMap<&[u32], Vec<u32>> = BTreeMap::new();
    for location in &locations {
        let (position, parent) = location.split_last().expect("only the root has no parent");
        by_parent.entry(parent).or_default().push(*position);
    }
    // A removal moves the values after it, so inner ones come first.
    for (parent, positions) in by_parent.into_iter().rev() {
        match document.at(parent) {
            Json::Array(elements) => remove_all(elements, &positions),
            Json::Object(members) => remove_all(members, &positions),
            _ => unreachable!("a parent is an array or an object"),
        }
    }
    if document.root.child(0).is_some() {
        document.save(cx)?;
    } else {
        cx.delete(&key)?;
    }
    Ok(count(locations.len()))
}

pub(super) fn clear(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut document = Document::existing(cx, arguments)?;
    let path = Target::optional(cx, arguments)?.path;
    let mut cleared = 0;
    for location in outermost(document.locate(cx, &path)?) {
        match document.at(&location) {
            Json::Array(elements) if !elements.is_empty() => elements.clear(),
            Json::Object(members) if !members.is_empty() => members.clear(),
            Json::Number(number) if number.to_f64() != 0.0 => *number = Number::Integer(0),
            _ => continue,
        }
        cleared += 1;
    }
    if cleared > 0 {
        document.save(cx)?;
    }
    Ok(count(cleared))
}

/// `positions` are sorted.
fn remove_all<T>(items: &mut Vec<T>, positions: &[u32]) {
    let mut is_kept = (0..).map(|position| positions.binary_search(&position).is_err());
    items.retain(|_| is_kept.next() == Some(true));
}
