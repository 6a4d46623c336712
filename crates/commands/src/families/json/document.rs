//! Parses, searches, prints and stores documents within the time and the memory of a call.

use super::{Target, missing_key};
use crate::arguments::Arguments;
use crate::error_kind::{DAMAGED, THE_LIMIT_IS};
use crate::limits::limit_text;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_json::{
    Error, Layout, Location, Path, STEPS_MAX, Value as Json, Work, memory_bytes_to_parse,
};
use flotilla_types::{Key, Lifetime, Tag, ValueType};

/// A unit of work parses or prints this many bytes.
const BYTES_PER_UNIT: usize = 4;
/// The memory of one match besides its location: its place in the order, and its reply.
const MATCH_BYTES: usize = 96;

/// A parsed document.
pub(super) struct Document {
    key: Key,
    /// As it was read.
    text: Bytes,
    pub(super) root: Json,
}

impl Document {
    pub(super) fn open(cx: &mut Context, key: &Key) -> Result<Option<Document>, Stop> {
        stored_text(cx, key)?.map(|text| Document::parse(cx, key, text)).transpose()
    }

    /// Opens the first key of a command, which must exist.
    pub(super) fn existing(cx: &mut Context, arguments: &Arguments) -> Result<Document, Stop> {
        Document::open(cx, &arguments.key()?)?.ok_or_else(missing_key)
    }

    pub(super) fn parse(cx: &mut Context, key: &Key, text: Bytes) -> Result<Document, Stop> {
        let damaged = |_| Stop::error(format_args!("the document \"{key}\" {DAMAGED}"));
        let root = parse(cx, &text)?.map_err(damaged)?;
        Ok(Document { key: key.clone(), text, root })
    }

    pub(super) fn select(&self, cx: &mut Context, path: &Path) -> Result<Vec<&Json>, Stop> {
        let values = walk(cx, |work| path.select_within(&self.root, work))?;
        cx.hold(values.len() * MATCH_BYTES)?;
        Ok(values)
    }

    pub(super) fn locate(&self, cx: &mut Context, path: &Path) -> Result<Vec<Location>, Stop> {
        let locations = walk(cx, |work| path.locate(&self.root, work))?;
        cx.hold(locations.iter().map(|at| MATCH_BYTES + size_of_val(&at[..])).sum())?;
        Ok(locations)
    }

    pub(super) fn at(&mut self, location: &[u32]) -> &mut Json {
        self.root.at_mut(location).expect("no change has moved the value")
    }

    /// Changes each value, and returns the results in the order of `locations`.
    pub(super) fn change<T>(
        &mut self,
        locations: &[Location],
        mut change: impl FnMut(&mut Json) -> Result<T, Stop>,
    ) -> Result<Vec<T>, Stop> {
        let mut order: Vec<usize> = (0..locations.len()).collect();
        // A change moves the values within its own, so those come first.
        order.sort_by(|a, b| locations[*b].cmp(&locations[*a]));
        let mut results: Vec<Option<T>> = locations.iter().map(|_| None).collect();
        for position in order {
            results[position] = Some(change(self.at(&locations[position]))?);
        }
        Ok(results.into_iter().flatten().collect())
    }

    /// Keeps the deadline of the key.
    pub(super) fn save(self, cx: &mut Context) -> Result<(), Stop> {
        store(cx, &self.key, self.root, Lifetime::Keep)
    }

    pub(super) fn save_if_changed(self, cx: &mut Context) -> Result<(), Stop> {
        let text = into_stored_text(cx, self.root)?;
        if text == self.text {
            return Ok(());
        }
        cx.store(&self.key, Tag::of(ValueType::Json), text, Lifetime::Keep)
    }
}

/// Changes the matches in the first key of a command. `change` returns `None` for a value of
/// another type.
pub(super) fn edit<T>(
    cx: &mut Context,
    arguments: &Arguments,
    target: &Target,
    mut change: impl FnMut(&mut Context, &mut Json) -> Result<Option<T>, Stop>,
) -> Result<Vec<Option<T>>, Stop> {
    let mut document = Document::existing(cx, arguments)?;
    let locations = document.locate(cx, &target.path)?;
    let results = document.change(&locations, |value| change(cx, value))?;
    if results.iter().any(Option::is_some) {
        document.save_if_changed(cx)?;
    }
    Ok(results)
}

/// Sorts the locations, and drops those that equal another one or are within it.
pub(super) fn outermost(mut locations: Vec<Location>) -> Vec<Location> {
    locations.sort_unstable();
    locations.dedup_by(|later, earlier| later.starts_with(earlier));
    locations
}

pub(super) fn stored_text(cx: &mut Context, key: &Key) -> Result<Option<Bytes>, Stop> {
    Ok(cx.get_typed(key, ValueType::Json)?.map(|row| row.value))
}

pub(super) fn store(
    cx: &mut Context,
    key: &Key,
    root: Json,
    lifetime: Lifetime,
) -> Result<(), Stop> {
    let text = into_stored_text(cx, root)?;
    cx.store(key, Tag::of(ValueType::Json), text, lifetime)
}

pub(super) fn parse_argument(
    cx: &mut Context,
    arguments: &Arguments,
    word: &Bytes,
) -> Result<Json, Stop> {
    parse(cx, &arguments.value(word)?)?.map_err(Stop::error)
}

/// Counts a copy of the value, or a reply that is built from it.
pub(super) fn pay_for_copy(cx: &mut Context, value: &Json) -> Result<(), Stop> {
    let size = value.size();
    cx.hold(size.memory_bytes())?;
    cx.charge(size.values + size.string_bytes / 64)
}

pub(super) fn copy(cx: &mut Context, value: &Json) -> Result<Json, Stop> {
    pay_for_copy(cx, value)?;
    Ok(value.clone())
}

/// The text of a value, for a reply.
pub(super) fn print(cx: &mut Context, value: &Json, layout: Layout) -> Result<Bytes, Stop> {
    let bytes_max = cx.limits().reply_bytes_max;
    let text = print_within(cx, value, layout, bytes_max)?;
    let text = text.ok_or_else(|| Stop::Limit(limit_text("returns", bytes_max)))?;
    cx.hold(text.len())?;
    Ok(text)
}

fn into_stored_text(cx: &mut Context, root: Json) -> Result<Bytes, Stop> {
    let size = root.size();
    size.check().map_err(Stop::error)?;
    let bytes_max = cx.limits().value_bytes_max;
    let text = print_within(cx, &root, Layout::COMPACT, bytes_max)?;
    drop(root);
    cx.release(size.memory_bytes());
    text.ok_or_else(|| {
        Stop::error(format_args!(
            "the document would be too large: {THE_LIMIT_IS} {bytes_max} bytes (--value-bytes-max)"
        ))
    })
}

/// `None` if the text has more than `bytes_max` bytes.
fn print_within(
    cx: &mut Context,
    value: &Json,
    layout: Layout,
    bytes_max: usize,
) -> Result<Option<Bytes>, Stop> {
    let room = cx.room();
    let mut text = Vec::new();
    match value.write(&mut text, layout, bytes_max.min(room)) {
        Ok(()) => cx.charge(text.len() / BYTES_PER_UNIT)?,
        Err(_) if room < bytes_max => return Err(cx.out_of_memory()),
        Err(_) => return Ok(None),
    }
    Ok(Some(text.into_boxed_slice().into()))
}

fn parse(cx: &mut Context, text: &[u8]) -> Result<Result<Json, Error>, Stop> {
    cx.hold(memory_bytes_to_parse(text))?;
    cx.charge(text.len() / BYTES_PER_UNIT)?;
    Ok(Json::parse(text))
}

/// Follows a path for as many steps as the memory of this run allows.
fn walk<T>(
    cx: &mut Context,
    follow: impl FnOnce(&mut Work) -> Result<T, Error>,
) -> Result<T, Stop> {
    let steps = STEPS_MAX.min(cx.room() / Work::STEP_BYTES);
    let mut work = Work::of(steps);
    match follow(&mut work) {
        Ok(found) => cx.charge(steps - work.steps_left()).map(|()| found),
        Err(Error::TooMuchWork) if steps < STEPS_MAX => Err(cx.out_of_memory()),
        Err(error) => cx.charge(steps).and(Err(Stop::error(error))),
    }
}
