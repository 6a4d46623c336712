//! Searches, changes and stores the text of documents, within the time and the memory of a call.

use super::rewrite::Rewrite;
use super::{Target, missing_key};
use crate::arguments::Arguments;
use crate::error_kind::{DAMAGED, THE_LIMIT_IS};
use crate::limits::limit_text;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_json::text::Ends;
use flotilla_json::{
    Error, Layout, Match, Path, STEPS_MAX, Value as Json, Work, memory_bytes_to_parse, text,
};
use flotilla_types::{Key, Lifetime, Tag, ValueType};
use std::cell::RefCell;

/// A unit of work parses or prints this many bytes.
const PARSED_BYTES_PER_UNIT: usize = 4;
/// Or it skips this many.
const SKIPPED_BYTES_PER_UNIT: usize = 16;
/// The memory of one match: its place in the text and in the order, and its reply.
const MATCH_BYTES: usize = 96;

pub(super) struct Document {
    key: Key,
    pub(super) text: Bytes,
    ends: RefCell<Ends>,
}

/// Whether a change can make a document deeper, or give it more values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Growth {
    Possible,
    None,
}

/// The result of a change of one value, and its new text.
pub(super) type Changed<T> = Option<(T, Vec<u8>)>;

impl Document {
    pub(super) fn open(cx: &mut Context, key: &Key) -> Result<Option<Document>, Stop> {
        Ok(cx.get_typed(key, ValueType::Json)?.map(|row| Document::new(key, row.value)))
    }

    pub(super) fn new(key: &Key, text: Bytes) -> Document {
        Document { key: key.clone(), text, ends: RefCell::default() }
    }

    /// Opens the first key of a command, which must exist.
    pub(super) fn existing(cx: &mut Context, arguments: &Arguments) -> Result<Document, Stop> {
        Document::open(cx, &arguments.key()?)?.ok_or_else(missing_key)
    }

    pub(super) fn select(&self, cx: &mut Context, path: &Path) -> Result<Vec<Match>, Stop> {
        let matches =
            walk(cx, |work| path.select_with(&self.text, &mut self.ends.borrow_mut(), work))?;
        cx.hold(matches.len() * MATCH_BYTES)?;
        Ok(matches)
    }

    pub(super) fn at(&self, found: &Match) -> &[u8] {
        &self.text[found.value.clone()]
    }

    /// Replaces the text of each match for which `change` returns one. The results are in the
    /// order of the matches.
    pub(super) fn change<T>(
        &self,
        cx: &mut Context,
        matches: &[Match],
        growth: Growth,
        mut change: impl FnMut(&mut Context, &[u8]) -> Result<Changed<T>, Stop>,
    ) -> Result<(Vec<Option<T>>, Bytes), Stop> {
        let mut order: Vec<usize> = (0..matches.len()).collect();
        // A value includes the changes of those within it, so they come first.
        order.sort_by_key(|position| std::cmp::Reverse(matches[*position].value.start));
        let mut results: Vec<Option<T>> = matches.iter().map(|_| None).collect();
        let mut rewrite = Rewrite::new(&self.text);
        for position in order {
            let old = rewrite.go_to(matches[position].value.clone());
            pay_for_text(cx, old)?;
            let old_bytes = old.len();
            let Some((result, new)) = change(cx, old)? else { continue };
            pay_for_text(cx, &new)?;
            check_length(cx, rewrite.done_bytes() - old_bytes + new.len())?;
            cx.check_room(rewrite.memory_bytes() + 2 * new.len())?;
            rewrite.replace(old_bytes, &new);
            results[position] = Some(result);
        }
        if results.iter().all(Option::is_none) {
            return Ok((results, self.text.clone()));
        }
        let text = rewrite.finish();
        if growth == Growth::Possible {
            pay_for_text(cx, &text)?;
            text::check_size(&text).map_err(Stop::error)?;
        }
        Ok((results, text))
    }

    /// Keeps the deadline of the key.
    pub(super) fn save(self, cx: &mut Context, text: Bytes) -> Result<(), Stop> {
        store(cx, &self.key, text, Lifetime::Keep)
    }
}

/// Changes the matches in the first key of a command. `change` returns `None` for a value of
/// another type.
pub(super) fn edit<T>(
    cx: &mut Context,
    arguments: &Arguments,
    target: &Target,
    growth: Growth,
    change: impl FnMut(&mut Context, &[u8]) -> Result<Changed<T>, Stop>,
) -> Result<Vec<Option<T>>, Stop> {
    let document = Document::existing(cx, arguments)?;
    let matches = document.select(cx, &target.path)?;
    let (results, text) = document.change(cx, &matches, growth, change)?;
    if text != document.text {
        document.save(cx, text)?;
    }
    Ok(results)
}

/// Sorts the matches, and drops those that equal another one or are within it.
pub(super) fn outermost(mut matches: Vec<Match>) -> Vec<Match> {
    matches.sort_unstable_by_key(|found| found.start);
    matches.dedup_by(|later, earlier| later.start < earlier.value.end);
    matches
}

pub(super) fn store(
    cx: &mut Context,
    key: &Key,
    text: Bytes,
    lifetime: Lifetime,
) -> Result<(), Stop> {
    check_length(cx, text.len())?;
    cx.store(key, Tag::of(ValueType::Json), text, lifetime)
}

pub(super) fn parse_argument(
    cx: &mut Context,
    arguments: &Arguments,
    word: &Bytes,
) -> Result<Json, Stop> {
    parse(cx, &arguments.value(word)?)?.map_err(Stop::error)
}

/// The form in which an argument is stored.
pub(super) fn compact_argument(
    cx: &mut Context,
    arguments: &Arguments,
    word: &Bytes,
) -> Result<Vec<u8>, Stop> {
    let text = cx.step(|cx| {
        let value = parse_argument(cx, arguments, word)?;
        cx.hold(word.len())?;
        let mut text = Vec::with_capacity(word.len());
        value.write(&mut text, cx.limits().value_bytes_max).map_err(|_| too_large(cx))?;
        cx.charge(text.len() / PARSED_BYTES_PER_UNIT).map(|()| text)
    })?;
    cx.hold(text.len())?;
    Ok(text)
}

/// Parses a value of a document.
pub(super) fn parse_stored(cx: &mut Context, text: &[u8]) -> Result<Json, Stop> {
    parse(cx, text)?.map_err(|_| Stop::error(format_args!("the document {DAMAGED}")))
}

/// Counts a pass over the text.
pub(super) fn pay_for_text(cx: &mut Context, text: &[u8]) -> Result<(), Stop> {
    cx.charge(1 + text.len() / SKIPPED_BYTES_PER_UNIT)
}

/// Appends to the text of a reply.
pub(super) fn add_to_reply(cx: &mut Context, reply: &mut Vec<u8>, text: &[u8]) -> Result<(), Stop> {
    let bytes_max = cx.limits().reply_bytes_max;
    if reply.len() + text.len() > bytes_max {
        return Err(Stop::Limit(limit_text("returns", bytes_max)));
    }
    cx.hold(text.len())?;
    reply.extend_from_slice(text);
    Ok(())
}

/// The text of a reply, with white space.
pub(super) fn lay_out(cx: &mut Context, text: Bytes, layout: Layout) -> Result<Bytes, Stop> {
    if layout == Layout::COMPACT {
        return Ok(text);
    }
    let (bytes_max, room) = (cx.limits().reply_bytes_max, cx.room());
    let text = match layout.apply(&text, bytes_max.min(room)) {
        Some(text) => text,
        None if room < bytes_max => return Err(cx.out_of_memory()),
        None => return Err(Stop::Limit(limit_text("returns", bytes_max))),
    };
    cx.charge(text.len() / PARSED_BYTES_PER_UNIT)?;
    cx.hold(text.len())?;
    Ok(text.into_boxed_slice().into())
}

/// Follows a path for as many steps as the memory of this run allows.
pub(super) fn walk<T>(
    cx: &mut Context,
    follow: impl FnOnce(&mut Work) -> Result<T, Error>,
) -> Result<T, Stop> {
    cx.charge(1)?;
    let steps = STEPS_MAX.min(cx.room() / Work::STEP_BYTES);
    let mut work = Work::of(steps);
    match follow(&mut work) {
        Ok(found) => {
            cx.note_work(steps - work.steps_left());
            Ok(found)
        }
        Err(Error::TooMuchWork) if steps < STEPS_MAX => Err(cx.out_of_memory()),
        Err(error) => cx.charge(steps).and(Err(Stop::error(error))),
    }
}

fn check_length(cx: &Context, bytes: usize) -> Result<(), Stop> {
    if bytes <= cx.limits().value_bytes_max { Ok(()) } else { Err(too_large(cx)) }
}

fn too_large(cx: &Context) -> Stop {
    let bytes_max = cx.limits().value_bytes_max;
    Stop::error(format_args!(
        "the document would be too large: {THE_LIMIT_IS} {bytes_max} bytes (--value-bytes-max)"
    ))
}

fn parse(cx: &mut Context, text: &[u8]) -> Result<Result<Json, Error>, Stop> {
    cx.hold(memory_bytes_to_parse(text))?;
    cx.charge(text.len() / PARSED_BYTES_PER_UNIT)?;
    Ok(Json::parse(text))
}
