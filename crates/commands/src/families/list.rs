//! Commands on lists.

use super::collection::pop::{Ends, MultiPop, parse_timeout, pop_count};
use super::collection::{
    Indexes, bulk_or_null, bulks, check_sizes, limit, number, rank, signed_count,
};
use crate::arguments::{Arguments, integer, is, syntax_error, wrong_arity};
use crate::blocking::{Awaited, Timeout, Wait};
use crate::collections::List;
use crate::events::{Event, EventRule};
use crate::table::{Keys, NONE, ONE, TWO, commands};
use crate::tree::Direction;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::ValueType;
use std::ops::Range;

const LEFT: Direction = Direction::Forward;
const RIGHT: Direction = Direction::Backward;
const ENDS: Ends = Ends("left", "right");

commands! {
    "list" {
        "lpush", -3, ONE, [WRITE, DENY_OOM, FAST], "key element...",
            "Adds elements at the start", Run(|cx, a| push(cx, a, LEFT));
        "rpush", -3, ONE, [WRITE, DENY_OOM, FAST], "key element...",
            "Adds elements at the end", Run(|cx, a| push(cx, a, RIGHT));
        "lpushx", -3, ONE, [WRITE, DENY_OOM, FAST], "key element...",
            "LPUSH if the list exists", Run(|cx, a| push_if_present(cx, a, LEFT)),
            event: EventRule::Edits("lpush");
        "rpushx", -3, ONE, [WRITE, DENY_OOM, FAST], "key element...",
            "RPUSH if the list exists", Run(|cx, a| push_if_present(cx, a, RIGHT)),
            event: EventRule::Edits("rpush");
        "lpop", -2, ONE, [WRITE, FAST, POP], "key [count]",
            "Takes the first elements", Run(|cx, a| pop(cx, a, LEFT));
        "rpop", -2, ONE, [WRITE, FAST, POP], "key [count]",
            "Takes the last elements", Run(|cx, a| pop(cx, a, RIGHT));
        "lmpop", -4, NONE.and_counted(1), [WRITE, POP], "numkeys key... LEFT|RIGHT [COUNT count]",
            "Takes elements from the first list that exists",
            Run(|cx, a| pop_many(cx, a, &MultiPop::parse(a.words, ENDS)?));
        "lmove", 5, TWO, [WRITE, DENY_OOM, MOVE], "source destination LEFT|RIGHT LEFT|RIGHT",
            "Moves an element to another list", Run(move_between_named_ends);
        "rpoplpush", 3, TWO, [WRITE, DENY_OOM, MOVE], "source destination",
            "LMOVE with RIGHT LEFT", Run(move_right_to_left);
        "blpop", -3, Keys::range(1, -2, 1), [WRITE, BLOCKING, POP], "key... timeout",
            "Waits for a list, and takes its first element", Run(|cx, a| try_pop(cx, a, LEFT)),
            wait: Wait::on_any_key(Awaited::List, Timeout::LastArgument);
        "brpop", -3, Keys::range(1, -2, 1), [WRITE, BLOCKING, POP], "key... timeout",
            "Waits for a list, and takes its last element", Run(|cx, a| try_pop(cx, a, RIGHT)),
            wait: Wait::on_any_key(Awaited::List, Timeout::LastArgument);
        "blmpop", -5, NONE.and_counted(2), [WRITE, BLOCKING, POP],
            "timeout numkeys key... LEFT|RIGHT [COUNT count]",
            "LMPOP that waits for an element", Run(try_pop_many),
            wait: Wait::on_any_key(Awaited::List, Timeout::FirstArgument);
        "blmove", 6, TWO, [WRITE, DENY_OOM, BLOCKING, MOVE],
            "source destination LEFT|RIGHT LEFT|RIGHT timeout",
            "LMOVE that waits for an element", Run(move_between_named_ends),
            wait: Wait::on_first_key(Awaited::List, Timeout::LastArgument);
        "brpoplpush", 4, TWO, [WRITE, DENY_OOM, BLOCKING, MOVE], "source destination timeout",
            "BLMOVE with RIGHT LEFT", Run(move_right_to_left),
            wait: Wait::on_first_key(Awaited::List, Timeout::LastArgument);
        "llen", 2, ONE, [READ_ONLY, FAST], "key",
            "Counts the elements", Run(|cx, a| Ok(number(open(cx, a)?.len())));
        "lindex", 3, ONE, [READ_ONLY], "key index",
            "Returns an element", Run(get);
        "lrange", 4, ONE, [READ_ONLY], "key start stop",
            "Returns a range of elements", Run(range);
        "lpos", -3, ONE, [READ_ONLY], "key element [RANK rank] [COUNT count] [MAXLEN length]",
            "Returns the indexes of an element", Run(positions);
        "lset", 4, ONE, [WRITE, DENY_OOM], "key index element",
            "Replaces an element", Run(set);
        "linsert", 5, ONE, [WRITE, DENY_OOM], "key BEFORE|AFTER pivot element",
            "Adds an element next to another", Run(insert);
        "lrem", 4, ONE, [WRITE, REMOVE], "key count element",
            "Removes occurrences of an element", Run(remove);
        "ltrim", 4, ONE, [WRITE, REMOVE], "key start stop",
            "Keeps only a range of elements", Run(trim);
    }
}

fn open(cx: &mut Context, arguments: &Arguments) -> Result<List, Stop> {
    List::open_or_new(cx, &arguments.key()?)
}

fn push(cx: &mut Context, arguments: &Arguments, end: Direction) -> Result<Value, Stop> {
    let elements = &arguments.words[1..];
    check_sizes(arguments, elements)?;
    let mut list = open(cx, arguments)?;
    list.push(cx, end, elements)?;
    let length = list.len();
    list.save(cx)?;
    Ok(number(length))
}

fn push_if_present(cx: &mut Context, arguments: &Arguments, end: Direction) -> Result<Value, Stop> {
    if open(cx, arguments)?.is_empty() { Ok(Value::Integer(0)) } else { push(cx, arguments, end) }
}

/// Returns the first of the keys that exists, and the elements that were taken from it.
fn pop_first(
    cx: &mut Context,
    arguments: &Arguments,
    pop: &MultiPop,
) -> Result<Option<(Bytes, Vec<Bytes>)>, Stop> {
    for name in pop.keys {
        let mut list = List::open_or_new(cx, &arguments.key_of(name)?)?;
        if !list.is_empty() {
            let elements = list.pop(cx, pop.end, pop.count)?;
            cx.set_event(EventRule::Edits(pop_event(pop.end)));
            list.save(cx)?;
            return Ok(Some((name.clone(), elements)));
        }
    }
    Ok(None)
}

fn pop(cx: &mut Context, arguments: &Arguments, end: Direction) -> Result<Value, Stop> {
    if arguments.words.len() > 2 {
        return Err(wrong_arity(arguments.name).into());
    }
    let count = pop_count(arguments.words)?;
    let pop = MultiPop { keys: &arguments.words[..1], end, count: count.unwrap_or(1) };
    Ok(match (pop_first(cx, arguments, &pop)?, count) {
        (Some((_, elements)), Some(_)) => Value::Array(bulks(elements)),
        (Some((_, mut elements)), None) => bulk_or_null(elements.pop()),
        (None, Some(_)) => Value::NullArray,
        (None, None) => Value::Null,
    })
}

fn pop_many(cx: &mut Context, arguments: &Arguments, pop: &MultiPop) -> Result<Value, Stop> {
    let Some((key, elements)) = pop_first(cx, arguments, pop)? else { return Ok(Value::NullArray) };
    Ok(Value::Array(vec![Value::Bulk(key), Value::Array(bulks(elements))]))
}

fn try_pop(cx: &mut Context, arguments: &Arguments, end: Direction) -> Result<Value, Stop> {
    let (timeout, keys) = arguments.words.split_last().expect("the arity requires arguments");
    parse_timeout(arguments, timeout)?;
    Ok(match pop_first(cx, arguments, &MultiPop { keys, end, count: 1 })? {
        Some((key, mut elements)) => {
            Value::Array(vec![Value::Bulk(key), bulk_or_null(elements.pop())])
        }
        None => Value::NullArray,
    })
}

fn try_pop_many(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let pop = MultiPop::parse(&arguments.words[1..], ENDS)?;
    parse_timeout(arguments, &arguments.words[0])?;
    pop_many(cx, arguments, &pop)
}

fn move_between_named_ends(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let ends = [ENDS.parse(&arguments.words[2])?, ENDS.parse(&arguments.words[3])?];
    move_element(cx, arguments, ends, arguments.words.get(4))
}

fn move_right_to_left(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    move_element(cx, arguments, [RIGHT, LEFT], arguments.words.get(2))
}

fn move_element(
    cx: &mut Context,
    arguments: &Arguments,
    [from, to]: [Direction; 2],
    timeout: Option<&Bytes>,
) -> Result<Value, Stop> {
    if let Some(timeout) = timeout {
        parse_timeout(arguments, timeout)?;
    }
    let destination = arguments.key_at(1)?;
    let mut list = open(cx, arguments)?;
    if list.is_empty() {
        return Ok(Value::Null);
    }
    let mut elements = list.pop(cx, from, 1)?;
    let push_event = if to == LEFT { "lpush" } else { "rpush" };
    cx.notify(&destination, Event::of_type(ValueType::List, push_event))?;
    cx.set_event(EventRule::Edits(pop_event(from)));
    // Saving a list that rotates could delete its key, and so its deadline.
    if arguments.words[0] != arguments.words[1] {
        list.save(cx)?;
        cx.set_event(EventRule::Silent);
        list = List::open_or_new(cx, &destination)?;
    }
    list.push(cx, to, &elements)?;
    list.save(cx)?;
    Ok(bulk_or_null(elements.pop()))
}

fn pop_event(end: Direction) -> &'static str {
    if end == LEFT { "lpop" } else { "rpop" }
}

/// The range of the element with this index, if there is one.
fn element_at(list: &List, index: &[u8]) -> Result<Option<Range<u64>>, Value> {
    let rank = rank(integer(index)?, list.len()).filter(|rank| *rank < list.len());
    Ok(rank.map(|rank| rank..rank + 1))
}

fn get(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let list = open(cx, arguments)?;
    if list.is_empty() {
        return Ok(Value::Null);
    }
    let ranks = element_at(&list, &arguments.words[1])?.unwrap_or_default();
    Ok(bulk_or_null(list.range(cx, ranks)?.pop()))
}

fn range(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let indexes = Indexes::parse(&arguments.words[1], &arguments.words[2])?;
    let list = open(cx, arguments)?;
    Ok(Value::Array(bulks(list.range(cx, indexes.ranks(list.len()))?)))
}

fn positions(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut first_match = 1;
    let mut count = None;
    let mut compared_max = u64::MAX;
    for pair in arguments.words[2..].chunks(2) {
        match pair {
            [option, word] if is(option, "rank") => first_match = signed_count(word)?,
            [option, word] if is(option, "count") => count = Some(limit(word, "COUNT")?),
            [option, word] if is(option, "maxlen") => compared_max = limit(word, "MAXLEN")?,
            _ => return Err(syntax_error().into()),
        }
        if first_match == 0 {
            return Err(Stop::error(
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                 or use negative to start from the end of the list",
            ));
        }
    }
    let list = open(cx, arguments)?;
    let direction = if first_match < 0 { RIGHT } else { LEFT };
    let ranks = direction.take(&mut (0..list.len()), compared_max);
    let skipped = first_match.unsigned_abs() - 1;
    let needed = skipped.saturating_add(count.unwrap_or(1));
    let found = list.search(cx, &arguments.words[1], ranks, direction, needed)?;
    let mut found = found.into_iter().skip(skipped as usize).map(number);
    cx.hold(found.len() * size_of::<Value>())?;
    Ok(match count {
        Some(_) => Value::Array(found.collect()),
        None => found.next().unwrap_or(Value::Null),
    })
}

fn set(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let element = arguments.value(&arguments.words[2])?;
    let mut list = open(cx, arguments)?;
    if list.is_empty() {
        return Err(Stop::no_such_key());
    }
    let ranks = element_at(&list, &arguments.words[1])?;
    list.splice(cx, ranks.ok_or_else(|| Stop::error("index out of range"))?, [&element])?;
    list.save(cx)?;
    Ok(Value::OK)
}

fn insert(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let side = Ends("before", "after").parse(&arguments.words[1])?;
    let element = arguments.value(&arguments.words[3])?;
    let mut list = open(cx, arguments)?;
    let length = list.len();
    let Some(pivot) = list.search(cx, &arguments.words[2], 0..length, LEFT, 1)?.pop() else {
        return Ok(Value::Integer(if length == 0 { 0 } else { -1 }));
    };
    let rank = if side == LEFT { pivot } else { pivot + 1 };
    list.splice(cx, rank..rank, [&element])?;
    list.save(cx)?;
    Ok(number(length + 1))
}

fn remove(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let count = signed_count(&arguments.words[1])?;
    let direction = if count < 0 { RIGHT } else { LEFT };
    let count = if count == 0 { u64::MAX } else { count.unsigned_abs() };
    let mut list = open(cx, arguments)?;
    let mut ranks = list.search(cx, &arguments.words[2], 0..list.len(), direction, count)?;
    ranks.sort_unstable();
    list.remove(cx, &ranks)?;
    list.save(cx)?;
    Ok(number(ranks.len() as u64))
}

fn trim(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let indexes = Indexes::parse(&arguments.words[1], &arguments.words[2])?;
    let mut list = open(cx, arguments)?;
    list.trim(cx, indexes.ranks(list.len()))?;
    list.save(cx)?;
    Ok(Value::OK)
}
