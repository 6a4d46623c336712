//! `JSON.SET`, `JSON.MSET` and `JSON.MERGE`: the commands that can create keys and members.

use super::document::{Document, Growth, compact_argument, outermost, parse_stored, store, walk};
use super::{Target, unsupported};
use crate::arguments::{Arguments, is, shown, syntax_error, wrong_arity};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_json::{Path, write_name};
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
        Document::open(cx, &arguments.key_of(key)?)?;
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
    let document = Document::open(cx, &key)?;
    let path = Target::parse(cx, path)?.path;
    let value = compact_argument(cx, arguments, json)?;
    let (document, lifetime) = match (document, mode) {
        (None, Mode::SetIfPresent) => return Ok(false),
        (None, _) if path.is_root() => (None, Lifetime::Clear),
        (None, _) => return Err(Stop::error("new objects must be created at the root")),
        (Some(_), Mode::Set | Mode::SetIfPresent) if path.is_root() => (None, Lifetime::Keep),
        (document, _) => (document, Lifetime::Keep),
    };
    let Some(document) = document else {
        cx.release(value.len());
        return store(cx, &key, value.into_boxed_slice().into(), lifetime).map(|()| true);
    };
    let matches = document.select(cx, &path)?;
    let growth = if matches!(value[0], b'[' | b'{') { Growth::Possible } else { Growth::None };
    let (_, text) = match (matches.is_empty(), mode) {
        (true, Mode::SetIfPresent) | (false, Mode::SetIfAbsent) => return Ok(false),
        (true, _) => return add_member(cx, document, &path, &value),
        (false, Mode::Merge) => {
            let patch = parse_stored(cx, &value)?;
            document.change(cx, &matches, growth, |cx, old| {
                cx.charge(value.len())?;
                let mut new = Vec::with_capacity(old.len() + value.len());
                walk(cx, |work| patch.merge_into(old, &mut new, work))?;
                Ok(Some(((), new)))
            })?
        }
        (false, _) => document
            .change(cx, &outermost(matches), growth, |_, _| Ok(Some(((), value.clone()))))?,
    };
    cx.release(value.len());
    document.save(cx, text).map(|()| true)
}

/// For a path without a match. Returns false unless its parent is an object.
fn add_member(
    cx: &mut Context,
    document: Document,
    path: &Path,
    value: &[u8],
) -> Result<bool, Stop> {
    let Some((parent, name)) = path.split_last_name() else {
        return Err(Stop::error(if path.is_static() {
            "array index out of range"
        } else {
            "wrong static path: only a path of plain names and indexes can add a member"
        }));
    };
    let parents = document.select(cx, &parent)?;
    let (added, text) = document.change(cx, &parents, Growth::Possible, |_, old| {
        let [b'{', members @ .., b'}'] = old else { return Ok(None) };
        let mut new = Vec::with_capacity(old.len() + name.len() + value.len() + 4);
        new.extend_from_slice(&old[..old.len() - 1]);
        if !members.is_empty() {
            new.push(b',');
        }
        write_name(name, &mut new);
        new.extend_from_slice(value);
        new.push(b'}');
        Ok(Some(((), new)))
    })?;
    if added != [Some(())] {
        return Ok(false);
    }
    document.save(cx, text).map(|()| true)
}
