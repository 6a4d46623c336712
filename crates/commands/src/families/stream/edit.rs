//! Commands that change the entries: `XADD`, `XTRIM` and `XSETID`.

use super::id::NewId;
use super::references::{Policy, SearchLimits};
use super::{ENTRIES, Stream, StreamId, number, size, unsigned};
use crate::arguments::{Arguments, is, syntax_error, wrong_arity};
use crate::tree::gather;
use crate::{Context, Event, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::ValueType;

/// `~` trims in steps of this many entries or bytes, the sizes of a node in Redis. So most appends
/// to a capped stream do not rewrite its first pages.
const TRIM_STEP_ENTRIES: usize = 100;
const TRIM_STEP_BYTES: usize = 4096;
/// A step is at most half of what remains, or this many entries. So a small cap is roughly kept.
const TRIM_STEP_ENTRIES_SHORT: u64 = 10;
const TRIM_LIMIT_DEFAULT: u64 = 10_000;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLength(u64),
    MinId(StreamId),
}

#[derive(Default)]
struct Trim {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
    policy: Option<Policy>,
}

impl Trim {
    /// Takes the options at the start of `words`, and returns the rest.
    fn parse<'a>(&mut self, mut words: &'a [Bytes]) -> Result<&'a [Bytes], Value> {
        while let [option, rest @ ..] = words {
            if self.policy.is_none()
                && let Some(policy) = Policy::of_option(option)
            {
                self.policy = Some(policy);
                words = rest;
                continue;
            }
            let [value, rest @ ..] = rest else { break };
            if is(option, "limit") {
                self.limit = Some(unsigned(value, "The LIMIT argument must be >= 0.")?);
                words = rest;
                continue;
            }
            if !is(option, "maxlen") && !is(option, "minid") {
                break;
            }
            if self.threshold.is_some() {
                return Err(Value::error(
                    "syntax error, MAXLEN and MINID options at the same time are not compatible",
                ));
            }
            self.is_approximate = is(value, "~");
            let (value, rest) = match rest.split_first() {
                Some(next) if self.is_approximate || is(value, "=") => next,
                _ => (value, rest),
            };
            self.threshold = Some(if is(option, "maxlen") {
                Threshold::MaxLength(unsigned(value, "The MAXLEN argument must be >= 0.")?)
            } else {
                Threshold::MinId(StreamId::argument(value)?)
            });
            words = rest;
        }
        Ok(words)
    }

    fn check_limit(&self) -> Result<(), Value> {
        let missing = match self.limit {
            Some(1..) if self.threshold.is_none() => "specifying a trimming strategy",
            Some(_) if !self.is_approximate => "the special ~ option",
            _ => return Ok(()),
        };
        Err(Value::error(format_args!("syntax error, LIMIT cannot be used without {missing}")))
    }

    /// Returns the number of removed entries.
    fn apply(&self, cx: &mut Context, stream: &mut Stream) -> Result<u64, Stop> {
        let excess = match self.threshold {
            None => 0,
            Some(Threshold::MaxLength(length)) => stream.len().saturating_sub(length),
            Some(Threshold::MinId(id)) => stream.rank(cx, id)?,
        };
        if excess == 0 {
            return Ok(0);
        }
        let count = match self.policy.unwrap_or_default() {
            Policy::KeepReferences => {
                let count = excess.min(self.limit_or(TRIM_LIMIT_DEFAULT));
                let count =
                    if self.is_approximate { whole_steps(cx, stream, count)? } else { count };
                if count > 0 {
                    stream.trees.remove_range(cx, ENTRIES, 0..count)?;
                }
                count
            }
            Policy::DeleteReferences => {
                // Each entry may be pending in each group.
                let default = TRIM_LIMIT_DEFAULT.div_ceil(stream.group_count().max(1));
                let count = excess.min(self.limit_or(default));
                stream.remove_references_to_oldest(cx, count)?;
                stream.trees.remove_range(cx, ENTRIES, 0..count)?;
                count
            }
            Policy::OnlyAcknowledged => self.remove_acknowledged(cx, stream, excess)?,
        };
        if count > 0 {
            stream.update_first_id(cx)?;
        }
        Ok(count)
    }

    /// For `MAXLEN`, later entries go instead of those that must stay.
    fn remove_acknowledged(
        &self,
        cx: &mut Context,
        stream: &mut Stream,
        excess: u64,
    ) -> Result<u64, Stop> {
        let is_by_id = matches!(self.threshold, Some(Threshold::MinId(_)));
        let limit = self.limit_or(TRIM_LIMIT_DEFAULT);
        let limits = SearchLimits {
            end: if is_by_id { excess } else { stream.len() },
            found_max: excess.min(limit),
            passed_pending_max: limit.max(TRIM_LIMIT_DEFAULT),
        };
        let runs = stream.unreferenced_ranks(cx, limits)?;
        gather(runs.iter().rev(), |run| stream.trees.remove_range(cx, ENTRIES, run.clone()))?;
        Ok(runs.iter().map(size).sum())
    }

    /// The most entries that may be removed.
    fn limit_or(&self, default: u64) -> u64 {
        match self.limit.unwrap_or(default) {
            limit @ 1.. if self.is_approximate => limit,
            _ => u64::MAX,
        }
    }

    /// Like [`Trim::parse`], for `XADD`. Also returns whether it may create the stream.
    fn parse_for_add<'a>(&mut self, words: &'a [Bytes]) -> Result<(&'a [Bytes], bool), Value> {
        let mut may_create = true;
        let mut words = self.parse(words)?;
        while words.first().is_some_and(|word| is(word, "nomkstream")) {
            may_create = false;
            words = self.parse(&words[1..])?;
        }
        Ok((words, may_create))
    }
}

/// Rounds a number of entries down, for `~`.
fn whole_steps(cx: &mut Context, stream: &Stream, count: u64) -> Result<u64, Stop> {
    if count == stream.len() {
        return Ok(count);
    }
    // The newest entry stands for all, because `XADD` has already read its page.
    let newest = stream.trees.at(cx, ENTRIES, stream.len() - 1)?;
    let entry_bytes = stream.intact(newest)?.value.len().max(1);
    let step = (TRIM_STEP_BYTES / entry_bytes).clamp(1, TRIM_STEP_ENTRIES) as u64;
    let step_max = ((stream.len() - count) / 2).max(TRIM_STEP_ENTRIES_SHORT);
    Ok(count - count % step.min(step_max))
}

pub(super) fn xadd(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut trim = Trim::default();
    let (words, may_create) = trim.parse_for_add(&arguments.words[1..])?;
    let id = words.first().map(|word| NewId::parse(word)).transpose()?;
    trim.check_limit()?;
    let has_pairs = words.len() >= 3 && words.len() % 2 == 1;
    let id = match id {
        Some(id) if has_pairs => id,
        _ => return Err(wrong_arity(arguments.name).into()),
    };
    if id == NewId::Exact(StreamId::ZERO) {
        return Err(Stop::error("The ID specified in XADD must be greater than 0-0"));
    }
    let key = arguments.key()?;
    let mut stream = match Stream::open(cx, &key)? {
        Some(stream) => stream,
        None if may_create => Stream::new(&key),
        None => return Ok(Value::Null),
    };
    let id = stream.append(cx, id, &words[1..])?;
    let removed = trim.apply(cx, &mut stream)?;
    stream.save(cx)?;
    if removed > 0 {
        cx.notify(&key, Event::of_type(ValueType::Stream, "xtrim"))?;
    }
    Ok(Value::bulk(id))
}

pub(super) fn xtrim(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut trim = Trim::default();
    if !trim.parse(&arguments.words[1..])?.is_empty() {
        return Err(syntax_error().into());
    }
    if trim.threshold.is_none() && trim.limit == Some(0) {
        return Err(Stop::error("syntax error, XTRIM must be called with a trimming strategy"));
    }
    trim.check_limit()?;
    let Some(mut stream) = Stream::open(cx, &arguments.key()?)? else { return Ok(number(0)) };
    let removed = trim.apply(cx, &mut stream)?;
    stream.save(cx)?;
    Ok(number(removed))
}

pub(super) fn xsetid(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let too_small = |subject: &str, bound: &str| {
        Err(Stop::error(format_args!("The {subject} specified in XSETID is smaller than {bound}")))
    };
    let id = StreamId::argument(&arguments.words[1])?;
    let mut entries_added = None;
    let mut max_deleted_id = StreamId::ZERO;
    for option in arguments.words[2..].chunks(2) {
        match option {
            [name, value] if is(name, "entriesadded") => {
                entries_added = Some(unsigned(value, "entries_added must be positive")?);
            }
            [name, value] if is(name, "maxdeletedid") => {
                max_deleted_id = StreamId::argument(value)?
            }
            _ => return Err(syntax_error().into()),
        }
        if id < max_deleted_id {
            return too_small("ID", "the provided max_deleted_entry_id");
        }
    }
    let mut stream = Stream::open_existing(cx, &arguments.key()?)?;
    if id < stream.state.max_deleted_id {
        return too_small("ID", "current max_deleted_entry_id");
    }
    if stream.last_entry(cx)?.is_some_and(|last| id < last.id) {
        return too_small("ID", "the target stream top item");
    }
    if entries_added.is_some_and(|added| added < stream.len()) {
        return too_small("entries_added", "the target stream length");
    }
    stream.state.last_id = id;
    stream.state.entries_added = entries_added.unwrap_or(stream.state.entries_added);
    if max_deleted_id != StreamId::ZERO {
        stream.state.max_deleted_id = max_deleted_id;
    }
    stream.save(cx)?;
    Ok(Value::OK)
}
