//! `ZADD` and `ZINCRBY`.

use super::{open, score_or_null};
use crate::arguments::{Arguments, is, syntax_error};
use crate::collections::{Scored, parse_score};
use crate::events::EventRule;
use crate::tree::{ITEM_WORK, MANY_MIN, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;

#[derive(Clone, Copy, Debug, Default)]
struct Options {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
    counts_changed: bool,
    is_increment: bool,
}

impl Options {
    /// Reads the options at the start of `words`, and returns the scores and members after them.
    fn read<'a>(&mut self, mut words: &'a [Bytes]) -> Result<&'a [[Bytes; 2]], Value> {
        while let [word, rest @ ..] = words {
            match word {
                _ if is(word, "nx") => self.if_absent = true,
                _ if is(word, "xx") => self.if_present = true,
                _ if is(word, "gt") => self.if_greater = true,
                _ if is(word, "lt") => self.if_less = true,
                _ if is(word, "ch") => self.counts_changed = true,
                _ if is(word, "incr") => self.is_increment = true,
                _ => break,
            }
            words = rest;
        }
        let (pairs @ [_, ..], []) = words.as_chunks() else { return Err(syntax_error()) };
        if self.if_absent && self.if_present {
            return Err(Value::error("XX and NX options at the same time are not compatible"));
        }
        if u8::from(self.if_absent) + u8::from(self.if_greater) + u8::from(self.if_less) > 1 {
            return Err(Value::error(
                "GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        if self.is_increment && pairs.len() > 1 {
            return Err(Value::error("INCR option supports a single increment-element pair"));
        }
        Ok(pairs)
    }

    /// Returns `None` if a condition does not hold.
    fn new_score(self, old: Option<f64>, given: f64) -> Result<Option<f64>, Value> {
        let old = match old {
            None if self.if_present => return Ok(None),
            None => return Ok(Some(given)),
            Some(_) if self.if_absent => return Ok(None),
            Some(old) => old,
        };
        let new = if self.is_increment { old + given } else { given };
        if new.is_nan() {
            return Err(Value::error("resulting score is not a number (NaN)"));
        }
        let is_refused = (self.if_greater && new <= old) || (self.if_less && new >= old);
        Ok(if is_refused { None } else { Some(new) })
    }
}

pub(super) fn add(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    run(cx, arguments, Options::default())
}

pub(super) fn increment(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    run(cx, arguments, Options { is_increment: true, ..Options::default() })
}

fn run(cx: &mut Context, arguments: &Arguments, mut options: Options) -> Result<Value, Stop> {
    let mut members = Vec::new();
    for [score, member] in options.read(&arguments.words[1..])? {
        let score = parse_score(score).ok_or_else(|| Stop::error("value is not a valid float"))?;
        members.push((score, arguments.value(member)?));
    }
    let mut set = open(cx, arguments)?;
    let mut count = 0;
    let mut last_score = None;
    // Returns the score after this pair.
    let mut decide = |old: Option<f64>, given: f64| {
        last_score = options.new_score(old, given)?;
        let is_counted = |new| old.is_none_or(|old| options.counts_changed && old != new);
        count += i64::from(last_score.is_some_and(is_counted));
        Ok::<_, Stop>(last_score.or(old))
    };
    if members.len() < MANY_MIN {
        gather(members, |(given, member)| {
            let old = set.score(cx, &member)?;
            decide(old, given)?.map_or(Ok(()), |new| set.update(cx, &member, old, new))
        })?;
    } else {
        cx.charge(ITEM_WORK * members.len())?;
        members.sort_by(|a, b| a.1.cmp(&b.1));
        let changes = gather(members.chunk_by(|a, b| a.1 == b.1), |pairs| {
            let member = pairs[0].1.clone();
            let old = if set.is_empty() { None } else { set.score(cx, &member)? };
            let new = pairs.iter().try_fold(old, |score, (given, _)| decide(score, *given))?;
            Ok(new.map(|score| (Scored { member, score }, old)))
        })?;
        set.update_all(cx, changes.into_iter().flatten().collect())?;
    }
    cx.set_event(EventRule::Edits(if options.is_increment { "zincr" } else { "zadd" }));
    set.save(cx)?;
    Ok(if options.is_increment { score_or_null(last_score) } else { Value::Integer(count) })
}
