//! The commands on the arrays in a document.

use super::document::{Document, copy, edit, parse_argument, print};
use super::read::describe;
use super::{Target, count};
use crate::arguments::{Arguments, integer, is, wrong_arity};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_json::{Layout, Value as Json};

pub(super) fn append(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    add(cx, arguments, None, &arguments.words[2..])
}

pub(super) fn insert(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    add(cx, arguments, Some(integer(&arguments.words[2])?), &arguments.words[3..])
}

/// Without an index, it appends.
fn add(
    cx: &mut Context,
    arguments: &Arguments,
    index: Option<i64>,
    words: &[Bytes],
) -> Result<Value, Stop> {
    let values = words.iter().map(|word| parse_argument(cx, arguments, word));
    let values: Vec<Json> = values.collect::<Result<_, _>>()?;
    edit_arrays(cx, arguments, &arguments.words[1], |cx, elements| {
        let length = elements.len();
        let position = usize::try_from(index.map_or(length as i64, |at| from_start(at, length)));
        let position = position.ok().filter(|position| *position <= length);
        let position = position.ok_or_else(|| Stop::error("index out of bounds"))?;
        let copies: Vec<Json> =
            values.iter().map(|value| copy(cx, value)).collect::<Result<_, _>>()?;
        elements.splice(position..position, copies);
        Ok(count(elements.len()))
    })
}

pub(super) fn pop(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (path, index) = match arguments.words {
        [_] => (Target::ROOT, -1),
        [_, option, _, ..] if is(option, "format") => return Err(super::unsupported(option)),
        [_, path] => (&path[..], -1),
        [_, path, index] => (&path[..], integer(index)?),
        _ => return Err(wrong_arity(arguments.name).into()),
    };
    edit_arrays(cx, arguments, path, |cx, elements| {
        if elements.is_empty() {
            return Ok(Value::Null);
        }
        let element = elements.remove(nearest(index, elements.len()));
        print(cx, &element, Layout::COMPACT).map(Value::Bulk)
    })
}

pub(super) fn trim(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let start = integer(&arguments.words[2])?;
    let stop = integer(&arguments.words[3])?;
    edit_arrays(cx, arguments, &arguments.words[1], |_, elements| {
        let length = elements.len();
        elements.truncate(nearest(stop, length) + 1);
        let start = from_start(start, length).clamp(0, elements.len() as i64);
        elements.drain(..start as usize);
        Ok(count(elements.len()))
    })
}

/// The range excludes `stop`, and a `stop` of 0 means the end. `1` is not the same as `1.0`.
pub(super) fn position(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (start, stop) = match &arguments.words[3..] {
        [] => (0, 0),
        [start] => (integer(start)?, 0),
        [start, stop] => (integer(start)?, integer(stop)?),
        _ => return Err(wrong_arity(arguments.name).into()),
    };
    let target = Target::parse(cx, &arguments.words[1])?;
    let document = Document::open(cx, &arguments.key()?)?.ok_or_else(|| target.missing())?;
    let wanted = parse_argument(cx, arguments, &arguments.words[2])?;
    let units = wanted.size().values;
    describe(cx, &document, &target, "array", |cx, value| {
        let Json::Array(elements) = value else { return Ok(None) };
        let length = elements.len();
        let end = if stop == 0 { length } else { from_start(stop, length).max(0) as usize };
        for (position, element) in
            elements.iter().enumerate().take(end).skip(nearest(start, length))
        {
            cx.charge(units)?;
            if element.type_name() == wanted.type_name() && element.equals(&wanted) {
                return Ok(Some(count(position)));
            }
        }
        Ok(Some(Value::Integer(-1)))
    })
}

fn edit_arrays(
    cx: &mut Context,
    arguments: &Arguments,
    path: &[u8],
    change: impl Fn(&mut Context, &mut Vec<Json>) -> Result<Value, Stop>,
) -> Result<Value, Stop> {
    let target = Target::parse(cx, path)?;
    let results = edit(cx, arguments, &target, |cx, value| {
        let Json::Array(elements) = value else { return Ok(None) };
        cx.charge(elements.len())?;
        change(cx, elements).map(Some)
    })?;
    target.reply(results, "an array")
}

/// A negative index counts from the end.
fn from_start(index: i64, length: usize) -> i64 {
    if index < 0 { index + length as i64 } else { index }
}

/// The position of the element that is nearest to the index. It is 0 in an empty array.
fn nearest(index: i64, length: usize) -> usize {
    from_start(index, length).min(length as i64 - 1).max(0) as usize
}
