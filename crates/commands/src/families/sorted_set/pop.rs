//! Takes the members with the lowest or highest scores.

use super::pair;
use crate::arguments::Arguments;
use crate::collections::{Scored, SortedSet};
use crate::events::EventRule;
use crate::families::collection::pairs;
use crate::families::collection::pop::{Ends, MultiPop, parse_timeout, pop_count};
use crate::tree::Direction;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;

const ENDS: Ends = Ends("min", "max");

struct Popped {
    key: Bytes,
    members: Vec<Scored>,
}

pub(super) fn pop(cx: &mut Context, arguments: &Arguments, end: Direction) -> Result<Value, Stop> {
    let count = pop_count(arguments.words)?;
    let pop = MultiPop { keys: &arguments.words[..1], end, count: count.unwrap_or(1) };
    let popped = pop_first(cx, arguments, &pop)?;
    let members = popped.into_iter().flat_map(|popped| popped.members).map(pair);
    Ok(match count {
        Some(_) => pairs(cx, members),
        None => Value::Array(members.flatten().collect()),
    })
}

pub(super) fn pop_many(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    pop_first(cx, arguments, &MultiPop::parse(arguments.words, ENDS)?).map(nested_reply)
}

pub(super) fn try_pop(
    cx: &mut Context,
    arguments: &Arguments,
    end: Direction,
) -> Result<Value, Stop> {
    let (timeout, keys) = arguments.words.split_last().expect("the arity requires arguments");
    parse_timeout(arguments, timeout)?;
    let Some(popped) = pop_first(cx, arguments, &MultiPop { keys, end, count: 1 })? else {
        return Ok(Value::NullArray);
    };
    let mut values = vec![Value::Bulk(popped.key)];
    values.extend(popped.members.into_iter().flat_map(pair));
    Ok(Value::Array(values))
}

pub(super) fn try_pop_many(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let pop = MultiPop::parse(&arguments.words[1..], ENDS)?;
    parse_timeout(arguments, &arguments.words[0])?;
    pop_first(cx, arguments, &pop).map(nested_reply)
}

/// Takes members from the first of the keys that exists.
fn pop_first(
    cx: &mut Context,
    arguments: &Arguments,
    pop: &MultiPop,
) -> Result<Option<Popped>, Stop> {
    for name in pop.keys {
        let mut set = SortedSet::open_or_new(cx, &arguments.key_of(name)?)?;
        if !set.is_empty() {
            let members = set.pop(cx, pop.end, pop.count)?;
            let event = if pop.end == Direction::Forward { "zpopmin" } else { "zpopmax" };
            cx.set_event(EventRule::Edits(event));
            set.save(cx)?;
            return Ok(Some(Popped { key: name.clone(), members }));
        }
    }
    Ok(None)
}

fn nested_reply(popped: Option<Popped>) -> Value {
    let Some(Popped { key, members }) = popped else { return Value::NullArray };
    let members = members.into_iter().map(|scored| Value::Array(pair(scored).into()));
    Value::Array(vec![Value::Bulk(key), Value::Array(members.collect())])
}
