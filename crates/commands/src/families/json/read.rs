//! The commands that return or describe the values of a document.

use super::document::{Document, copy, pay_for_copy, print, stored_text};
use super::scalar::number_reply;
use super::{Target, count, each_or_null, missing_key, unsupported};
use crate::arguments::{Arguments, is, syntax_error};
use crate::error_kind::WRONG_TYPE;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_json::{Layout, Path, Value as Json};
use flotilla_types::Key;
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
    let key = arguments.key()?;
    let Some(text) = stored_text(cx, &key)? else { return Ok(Value::Null) };
    if paths.len() > 1 {
        let document = Document::parse(cx, &key, text)?;
        let object = by_path(cx, &document, &paths)?;
        return print(cx, &object, layout).map(Value::Bulk);
    }
    let target = Target::parse(cx, paths.pop().unwrap_or(Target::ROOT))?;
    let found = print_matches(cx, &key, text, &target, layout)?;
    found.map(Value::Bulk).ok_or_else(|| target.missing())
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
                cx.step(|cx| print_matches(cx, &key, row.value, &target, Layout::COMPACT))?
            }
            None => None,
        };
        cx.hold(found.as_ref().map_or(0, Bytes::len))?;
        replies.push(found.map(Value::Bulk));
    }
    Ok(each_or_null(replies))
}

/// `None` if a legacy path has no match.
fn print_matches(
    cx: &mut Context,
    key: &Key,
    text: Bytes,
    target: &Target,
    layout: Layout,
) -> Result<Option<Bytes>, Stop> {
    if target.path.is_root() && layout == Layout::COMPACT {
        if target.is_legacy() {
            return Ok(Some(text));
        }
        cx.hold(text.len())?;
        return Ok(Some([b"[", &text[..], b"]"].concat().into()));
    }
    let document = Document::parse(cx, key, text)?;
    if target.is_legacy() {
        let first = document.select(cx, &target.path)?.into_iter().next();
        return first.map(|value| print(cx, value, layout)).transpose();
    }
    let matches = copy_matches(cx, &document, target)?;
    print(cx, &matches, layout).map(Some)
}

/// An object with a member for each path. One path with `$` makes all members lists.
fn by_path(cx: &mut Context, document: &Document, paths: &[&[u8]]) -> Result<Json, Stop> {
    let are_legacy = paths.iter().all(|path| Path::is_legacy_text(path));
    let mut seen = BTreeSet::new();
    let mut members = Vec::new();
    for path in paths.iter().filter(|path| seen.insert(**path)) {
        let target = Target::parse(cx, path)?;
        let value = if are_legacy {
            let first = document.select(cx, &target.path)?.into_iter().next();
            copy(cx, first.ok_or_else(|| target.missing())?)?
        } else {
            copy_matches(cx, document, &target)?
        };
        members.push((String::from_utf8_lossy(target.text).into_owned(), value));
    }
    Ok(Json::Object(members))
}

fn copy_matches(cx: &mut Context, document: &Document, target: &Target) -> Result<Json, Stop> {
    let matches = document.select(cx, &target.path)?;
    matches.into_iter().map(|value| copy(cx, value)).collect::<Result<_, _>>().map(Json::Array)
}

/// The reply to a question about the matches. `property` returns `None` for a value that is not
/// of the `kind`. A legacy path describes its first match.
pub(super) fn describe(
    cx: &mut Context,
    document: &Document,
    target: &Target,
    kind: &str,
    property: impl Fn(&mut Context, &Json) -> Result<Option<Value>, Stop>,
) -> Result<Value, Stop> {
    let matches = document.select(cx, &target.path)?;
    if !target.is_legacy() {
        let results = matches.into_iter().map(|value| property(cx, value));
        return results.collect::<Result<Vec<_>, _>>().map(each_or_null);
    }
    let first = matches.first().ok_or_else(|| target.missing())?;
    property(cx, first)?.ok_or_else(|| {
        let found = first.type_name();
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
        property: impl Fn(&mut Context, &Json) -> Result<Option<Value>, Stop>,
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
    let reply = question.ask(cx, arguments, |_, value| Ok(Some(Value::bulk(value.type_name()))))?;
    Ok(if cx.protocol() == Protocol::Resp3 { Value::Array(vec![reply]) } else { reply })
}

pub(super) fn string_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Question::about("string").ask(cx, arguments, |_, value| {
        Ok(if let Json::String(text) = value { Some(count(text.len())) } else { None })
    })
}

pub(super) fn array_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Question::about("array").ask(cx, arguments, |_, value| {
        Ok(if let Json::Array(elements) = value { Some(count(elements.len())) } else { None })
    })
}

pub(super) fn object_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Question { allows_no_match: true, ..Question::about("object") }.ask(
        cx,
        arguments,
        |_, value| {
            Ok(if let Json::Object(members) = value { Some(count(members.len())) } else { None })
        },
    )
}

pub(super) fn names(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let question = Question { allows_no_match: true, ..Question::about("object") };
    question.ask(cx, arguments, |cx, value| {
        let Json::Object(members) = value else { return Ok(None) };
        cx.hold(members.iter().map(|(name, _)| size_of::<Value>() + name.len()).sum())?;
        cx.charge(members.len())?;
        Ok(Some(Value::Array(members.iter().map(|(name, _)| Value::bulk(name)).collect())))
    })
}

pub(super) fn stored_bytes(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let without_key = |is_legacy| Ok(if is_legacy { count(0) } else { Value::Array(Vec::new()) });
    Question { without_key, ..Question::about("") }.ask(cx, arguments, |cx, value| {
        cx.step(|cx| print(cx, value, Layout::COMPACT)).map(|text| Some(count(text.len())))
    })
}

pub(super) fn as_replies(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let question = Question { without_key: |_| Ok(Value::Null), ..Question::about("") };
    question.ask(cx, arguments, |cx, value| pay_for_copy(cx, value).map(|()| Some(as_reply(value))))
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
