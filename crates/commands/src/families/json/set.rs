//! `JSON.SET`, `JSON.MSET` and `JSON.MERGE`: the commands that can create keys and members.

use super::document::{
    Document, copy, outermost, parse_argument, pay_for_copy, store, stored_text,
};
use super::{Target, unsupported};
use crate::arguments::{Arguments, is, shown, syntax_error, wrong_arity};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_json::{Path, Value as Json};
use flotilla_types::Lifetime;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Set,
    SetIfAbsent,
    SetIfPresent,
    Merge,
}

pub(super) fn set(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (words, options) = arguments.words.split_first_chunk().expect("the arity is checked");
    if let Some(option) = options.iter().find(|word| is(word, "fpha") || is(word, "format")) {
        return Err(unsupported(option));
    }
    let mode = match options {
        [] => Mode::Set,
        [option] if is(option, "nx") => Mode::SetIfAbsent,
        [option] if is(option, "xx") => Mode::SetIfPresent,
        _ => return Err(syntax_error().into()),
    };
    put(cx, arguments, words, mode).map(ok_or_null)
}

pub(super) fn set_many(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (triples, []) = arguments.words.as_chunks() else {
        return Err(wrong_arity(arguments.name).into());
    };
    // Keys of other shards seem absent at first. So one round fetches all before any error.
    for [key, _, _] in triples {
        stored_text(cx, &arguments.key_of(key)?)?;
    }
    for words in triples {
        if !cx.step(|cx| put(cx, arguments, words, Mode::Set))? {
            let [key, path] = [&words[0], &words[1]].map(|word| shown(word));
            return Err(Stop::error(format_args!(
                "the parent of '{path}' in '{key}' is no object, so nothing was set"
            )));
        }
    }
    Ok(Value::OK)
}

pub(super) fn merge(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let words = arguments.words.first_chunk().expect("the arity is checked");
    put(cx, arguments, words, Mode::Merge).map(ok_or_null)
}

fn ok_or_null(is_done: bool) -> Value {
    if is_done { Value::OK } else { Value::Null }
}

/// Returns whether it has set anything.
fn put(
    cx: &mut Context,
    arguments: &Arguments,
    [key, path, json]: &[Bytes; 3],
    mode: Mode,
) -> Result<bool, Stop> {
    let key = arguments.key_of(key)?;
    let text = stored_text(cx, &key)?;
    let path = Target::parse(cx, path)?.path;
    let value = parse_argument(cx, arguments, json)?;
    let mut document = match (text, mode) {
        (None, Mode::SetIfPresent) => return Ok(false),
        (None, _) if path.is_root() => {
            return store(cx, &key, value, Lifetime::Clear).map(|()| true);
        }
        (None, _) => return Err(Stop::error("new objects must be created at the root")),
        (Some(_), Mode::Set | Mode::SetIfPresent) if path.is_root() => {
            return store(cx, &key, value, Lifetime::Keep).map(|()| true);
        }
        (Some(text), _) => Document::parse(cx, &key, text)?,
    };
    let locations = document.locate(cx, &path)?;
    match (locations.is_empty(), mode) {
        (true, Mode::SetIfPresent) | (false, Mode::SetIfAbsent) => return Ok(false),
        (true, _) => return add_member(cx, document, &path, value),
        (false, Mode::Merge) => {
            document.change(&locations, |old| {
                pay_for_copy(cx, &value)?;
                cx.charge(old.size().values)?;
                old.merge(&value);
                Ok(())
            })?;
        }
        (false, _) => {
            let locations = outermost(locations);
            for location in &locations[1..] {
                *document.at(location) = copy(cx, &value)?;
            }
            *document.at(&locations[0]) = value;
        }
    }
    document.save(cx).map(|()| true)
}

/// For a path without a match. Returns false unless its parent is an object.
fn add_member(
    cx: &mut Context,
    mut document: Document,
    path: &Path,
    value: Json,
) -> Result<bool, Stop> {
    let Some((parent, name)) = path.split_last_name() else {
        return Err(Stop::error(if path.is_static() {
            "array index out of range"
        } else {
            "wrong static path: only a path of plain names and indexes can add a member"
        }));
    };
    let Some(location) = document.locate(cx, &parent)?.pop() else { return Ok(false) };
    let Json::Object(members) = document.at(&location) else { return Ok(false) };
    members.push((name.to_owned(), value));
    document.save(cx).map(|()| true)
}
