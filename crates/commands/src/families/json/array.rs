//! The commands on the arrays in a document.

use super::document::{Document, Growth, compact_argument, edit, parse_stored, pay_for_text};
use super::read::describe;
use super::{Target, count};
use crate::arguments::{Arguments, integer, is, wrong_arity};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_json::text::{Children, type_name};
use std::ops::Range;

/// The text of an array, and where its elements begin.
struct Elements<'a> {
    text: &'a [u8],
    starts: Vec<u32>,
}

impl<'a> Elements<'a> {
    /// `None` for another type.
    fn of(cx: &mut Context, text: &'a [u8]) -> Result<Option<Elements<'a>>, Stop> {
        let [b'[', .., b']'] = text else { return Ok(None) };
        pay_for_text(cx, text)?;
        let starts = Children::of(text, 0).map(|element| element.value).collect();
        Ok(Some(Elements { text, starts }))
    }

    fn len(&self) -> usize {
        self.starts.len()
    }

    /// The text of these elements, with the commas between them.
    fn text_of(&self, positions: Range<usize>) -> &'a [u8] {
        if positions.is_empty() {
            return &[];
        }
        let end = self.starts.get(positions.end).map_or(self.text.len(), |next| *next as usize);
        &self.text[self.starts[positions.start] as usize..end - 1]
    }
}

/// An array of the elements in these texts.
fn array_of(parts: &[&[u8]]) -> Vec<u8> {
    let mut text = Vec::with_capacity(parts.iter().map(|part| part.len() + 1).sum::<usize>() + 1);
    text.push(b'[');
    for part in parts.iter().filter(|part| !part.is_empty()) {
        text.extend_from_slice(part);
        text.push(b',');
    }
    text.pop_if(|last| *last == b',');
    text.push(b']');
    text
}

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
    let values = words.iter().map(|word| compact_argument(cx, arguments, word));
    let added = values.collect::<Result<Vec<_>, _>>()?.join(&b',');
    edit_arrays(cx, arguments, &arguments.words[1], Growth::Possible, |_, elements| {
        let length = elements.len();
        let position = usize::try_from(index.map_or(length as i64, |at| from_start(at, length)));
        let position = position.ok().filter(|position| *position <= length);
        let position = position.ok_or_else(|| Stop::error("index out of bounds"))?;
        let parts = [elements.text_of(0..position), &added, elements.text_of(position..length)];
        Ok((count(length + words.len()), array_of(&parts)))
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
    edit_arrays(cx, arguments, path, Growth::None, |cx, elements| {
        let length = elements.len();
        if length == 0 {
            return Ok((Value::Null, array_of(&[])));
        }
        let position = nearest(index, length);
        let element = elements.text_of(position..position + 1);
        cx.hold(element.len())?;
        let rest = [elements.text_of(0..position), elements.text_of(position + 1..length)];
        Ok((Value::Bulk(Bytes::copy_from_slice(element)), array_of(&rest)))
    })
}

pub(super) fn trim(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let start = integer(&arguments.words[2])?;
    let stop = integer(&arguments.words[3])?;
    edit_arrays(cx, arguments, &arguments.words[1], Growth::None, |_, elements| {
        let length = elements.len();
        let end = length.min(nearest(stop, length) + 1);
        let kept = from_start(start, length).clamp(0, end as i64) as usize..end;
        Ok((count(kept.len()), array_of(&[elements.text_of(kept)])))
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
    let text = compact_argument(cx, arguments, &arguments.words[2])?;
    let wanted = parse_stored(cx, &text)?;
    // Only floats and members have several texts: `0.0` equals `-0.0`, and `[1]` equals `[1.0]`.
    let needs_parsing = matches!(type_name(&text), "number" | "array" | "object");
    describe(cx, &document, &target, "array", |cx, value| {
        let Some(elements) = Elements::of(cx, value)? else { return Ok(None) };
        let length = elements.len();
        let end = if stop == 0 { length } else { from_start(stop, length).max(0) as usize };
        for position in nearest(start, length)..end.min(length) {
            let element = elements.text_of(position..position + 1);
            if element == text
                || (needs_parsing
                    && type_name(element) == type_name(&text)
                    && cx.step(|cx| parse_stored(cx, element))?.equals(&wanted))
            {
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
    growth: Growth,
    change: impl Fn(&mut Context, Elements) -> Result<(Value, Vec<u8>), Stop>,
) -> Result<Value, Stop> {
    let target = Target::parse(cx, path)?;
    let results = edit(cx, arguments, &target, growth, |cx, value| {
        Elements::of(cx, value)?.map(|elements| change(cx, elements)).transpose()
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
