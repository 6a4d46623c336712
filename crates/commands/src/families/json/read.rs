//! The commands that return or describe the values of a document.

use super::document::{Document, add_to_reply, lay_out, parse_stored, pay_for_text};
use super::scalar::number_reply;
use super::{Target, count, each_or_null, missing_key, unsupported};
use crate::arguments::{Arguments, is, syntax_error};
use crate::error_kind::WRONG_TYPE;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_json::text::{self, Children};
use flotilla_json::{Layout, Path, Value as Json, write_name};
use std::collections::BTreeSet;

pub(super) fn get(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut layout = Layout::COMPACT;
    let mut paths = Vec::new();
    let mut words = arguments.words[1..].iter();
    while let Some(word) = words.next() {
        let mut text = || words.next().map(|text| &text[..]).ok_or_else(syntax_error);
        match word {
            _ if is(word, "indent") => layout.indent = text()?,
            _ if is(word, "newline") => layout.newline = text()?,
            _ if is(word, "space") => layout.space = text()?,
            _ if is(word, "format") && text().is_ok() => return Err(unsupported(word)),
            // Old clients send it. Characters beyond ASCII are never escaped.
            _ if is(word, "noescape") => {}
            path => paths.push(&path[..]),
        }
    }
    let Some(document) = Document::open(cx, &arguments.key()?)? else { return Ok(Value::Null) };
    let text = if paths.len() > 1 {
        by_path(cx, &document, &paths)?
    } else {
        let target = Target::parse(cx, paths.pop().unwrap_or(Target::ROOT))?;
        text_of_matches(cx, &document, &target)?.ok_or_else(|| target.missing())?
    };
    lay_out(cx, text, layout).map(Value::Bulk)
}

/// Like `MGET`, it returns null for a key of another type.
pub(super) fn get_many(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (path, keys) = arguments.words.split_last().expect("the arity is checked");
    let target = Target::parse(cx, path)?;
    let mut replies = Vec::with_capacity(keys.len());
    for key in keys {
        let key = arguments.key_of(key)?;
        let found = match cx.get(&key)?.filter(|row| row.tag.is_document()) {
            Some(row) => {
                cx.step(|cx| text_of_matches(cx, &Document::new(&key, row.value), &target))?
            }
            None => None,
        };
        cx.hold(found.as_ref().map_or(0, Bytes::len))?;
        replies.push(found.map(Value::Bulk));
    }
    Ok(each_or_null(replies))
}

/// `None` if a legacy path has no match.
fn text_of_matches(
    cx: &mut Context,
    document: &Document,
    target: &Target,
) -> Result<Option<Bytes>, Stop> {
    if target.path.is_root() && target.is_legacy() {
        return Ok(Some(document.text.clone()));
    }
    let mut text = Vec::new();
    let is_found = add_matches(cx, &mut text, document, &target.path, target.is_legacy())?;
    Ok(is_found.then(|| text.into()))
}

/// An object with a member for each path. One path with `$` makes all members lists.
fn by_path(cx: &mut Context, document: &Document, paths: &[&[u8]]) -> Result<Bytes, Stop> {
    let are_legacy = paths.iter().all(|path| Path::is_legacy_text(path));
    let mut seen = BTreeSet::new();
    let mut text = Vec::new();
    for path in paths.iter().filter(|path| seen.insert(**path)) {
        let target = Target::parse(cx, path)?;
        text.push(if text.is_empty() { b'{' } else { b',' });
        write_name(&String::from_utf8_lossy(path), &mut text);
        if !add_matches(cx, &mut text, document, &target.path, are_legacy)? {
            return Err(target.missing());
        }
    }
    text.push(b'}');
    Ok(text.into())
}

/// Adds a list of all matches, or only the first one. Returns whether it has added anything.
fn add_matches(
    cx: &mut Context,
    text: &mut Vec<u8>,
    document: &Document,
    path: &Path,
    only_first: bool,
) -> Result<bool, Stop> {
    let matches = document.select(cx, path)?;
    if only_first {
        let Some(first) = matches.first() else { return Ok(false) };
        return add_to_reply(cx, text, document.at(first)).map(|()| true);
    }
    text.reserve(matches.first().map_or(0, |first| first.value.len()) + 2);
    text.push(b'[');
    for found in &matches {
        add_to_reply(cx, text, document.at(found))?;
        text.push(b',');
    }
    text.pop_if(|last| *last == b',');
    text.push(b']');
    Ok(true)
}

/// The reply to a question about the matches. `property` returns `None` for a value that is not
/// of the `kind`. A legacy path describes its first match.
pub(super) fn describe(
    cx: &mut Context,
    document: &Document,
    target: &Target,
    kind: &str,
    property: impl Fn(&mut Context, &[u8]) -> Result<Option<Value>, Stop>,
) -> Result<Value, Stop> {
    let matches = document.select(cx, &target.path)?;
    if !target.is_legacy() {
        let results = matches.iter().map(|found| property(cx, document.at(found)));
        return results.collect::<Result<Vec<_>, _>>().map(each_or_null);
    }
    let first = document.at(matches.first().ok_or_else(|| target.missing())?);
    property(cx, first)?.ok_or_else(|| {
        let found = text::type_name(first);
        let text = format!("wrong type of path value - expected {kind} but found {found}");
        Value::Error(format!("{WRONG_TYPE} {text}")).into()
    })
}

/// A command with the arguments `key [path]`. They differ in their replies to missing things.
struct Question {
    kind: &'static str,
    /// The reply if the key is absent, given whether the path is a legacy one.
    without_key: fn(bool) -> Result<Value, Stop>,
    /// Whether a legacy path without a match gets null instead of an error.
    allows_no_match: bool,
}

impl Question {
    fn about(kind: &'static str) -> Question {
        let without_key = |is_legacy| if is_legacy { Ok(Value::Null) } else { Err(missing_key()) };
        Question { kind, without_key, allows_no_match: false }
    }

    fn ask(
        self,
        cx: &mut Context,
        arguments: &Arguments,
        property: impl Fn(&mut Context, &[u8]) -> Result<Option<Value>, Stop>,
    ) -> Result<Value, Stop> {
        let document = Document::open(cx, &arguments.key()?)?;
        let target = Target::optional(cx, arguments)?;
        let Some(document) = document else { return (self.without_key)(target.is_legacy()) };
        match describe(cx, &document, &target, self.kind, property) {
            Err(stop) if self.allows_no_match && stop == target.missing() => Ok(Value::Null),
            reply => reply,
        }
    }
}

pub(super) fn type_name(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let question = Question { kind: "", without_key: |_| Ok(Value::Null), allows_no_match: true };
    let reply =
        question.ask(cx, arguments, |_, value| Ok(Some(Value::bulk(text::type_name(value)))))?;
    Ok(if cx.protocol() == Protocol::Resp3 { Value::Array(vec![reply]) } else { reply })
}

pub(super) fn string_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Question::about("string").ask(cx, arguments, |cx, value| {
        if !value.starts_with(b"\"") {
            return Ok(None);
        }
        cx.step(|cx| parse_stored(cx, value)).map(|text| Some(count(text.size().string_bytes)))
    })
}

pub(super) fn array_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Question::about("array").ask(cx, arguments, |cx, value| count_children(cx, value, b'['))
}

pub(super) fn object_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Question { allows_no_match: true, ..Question::about("object") }.ask(
        cx,
        arguments,
        |cx, value| count_children(cx, value, b'{'),
    )
}

/// `None` unless the value begins with this bracket.
fn count_children(cx: &mut Context, value: &[u8], bracket: u8) -> Result<Option<Value>, Stop> {
    pay_for_text(cx, value)?;
    Ok(value.starts_with(&[bracket]).then(|| count(Children::of(value, 0).count())))
}

pub(super) fn names(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let question = Question { allows_no_match: true, ..Question::about("object") };
    question.ask(cx, arguments, |cx, value| {
        if !value.starts_with(b"{") {
            return Ok(None);
        }
        pay_for_text(cx, value)?;
        let names = Children::of(value, 0).map(|member| {
            let name = member.name(value).into_owned();
            cx.hold(2 * size_of::<Value>() + name.len()).map(|()| Value::Bulk(name.into()))
        });
        Ok(Some(Value::Array(names.collect::<Result<_, _>>()?)))
    })
}

pub(super) fn stored_bytes(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let without_key = |is_legacy| Ok(if is_legacy { count(0) } else { Value::Array(Vec::new()) });
    Question { without_key, ..Question::about("") }
        .ask(cx, arguments, |_, value| Ok(Some(count(value.len()))))
}

pub(super) fn as_replies(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let question = Question { without_key: |_| Ok(Value::Null), ..Question::about("") };
    question.ask(cx, arguments, |cx, value| {
        let value = parse_stored(cx, value)?;
        cx.hold(value.size().memory_bytes()).map(|()| Some(as_reply(&value)))
    })
}

fn as_reply(value: &Json) -> Value {
    match value {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Status(if *flag { "true" } else { "false" }),
        Json::Number(number) => number_reply(*number),
        Json::String(text) => Value::bulk(text),
        Json::Array(elements) => {
            let elements = elements.iter().map(as_reply);
            Value::Array([Value::Status("[")].into_iter().chain(elements).collect())
        }
        Json::Object(members) => {
            let members = members.iter().flat_map(|(name, own)| [Value::bulk(name), as_reply(own)]);
            Value::Array([Value::Status("{")].into_iter().chain(members).collect())
        }
    }
}
