//! `SORT`: orders the elements of a list, set or sorted set, and looks up other keys for them.
//!
//! Those keys may be on any shards. Each needs the right to read it.

use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::collections::{Hash, List, Set, SortedSet, parse_score};
use crate::events::EventRule;
use crate::table::{ONE, commands};
use crate::tree::{Batches, Best, Direction, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Key, ValueType};
use std::cmp::Ordering;
use std::ops::Range;

commands! {
    "generic" {
        "sort", -2, ONE.and_found(destination), [WRITE, DENY_OOM, OPTIONAL_STORE, KEY_PATTERNS],
            "key [BY pattern] [LIMIT offset count] [GET pattern]... [ASC|DESC] [ALPHA] \
             [STORE destination]",
            "Sorts a list, set or sorted set", Run(sort),
            event: EventRule::Stores("sortstore");
        "sort_ro", -2, ONE, [READ_ONLY, KEY_PATTERNS],
            "key [BY pattern] [LIMIT offset count] [GET pattern]... [ASC|DESC] [ALPHA]",
            "The same as SORT, without STORE", Run(sort);
    }
}

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a [u8]>,
    /// A `BY` pattern has no `*`.
    keeps_order: bool,
    gets: Vec<&'a [u8]>,
    offset: u64,
    count: Option<u64>,
    is_descending: bool,
    is_alphabetic: bool,
    /// Its position among the arguments.
    destination: Option<usize>,
}

#[derive(PartialEq, PartialOrd)]
enum Weight {
    Number(f64),
    Text(Option<Bytes>),
}

enum Elements {
    List(List),
    Set(Set),
    SortedSet(SortedSet),
}

impl Elements {
    fn open(cx: &mut Context, key: &Key, value_type: ValueType) -> Result<Elements, Stop> {
        match value_type {
            ValueType::List => List::open_or_new(cx, key).map(Elements::List),
            ValueType::SortedSet => SortedSet::open_or_new(cx, key).map(Elements::SortedSet),
            _ => Set::open_or_new(cx, key).map(Elements::Set),
        }
    }

    fn len(&self) -> u64 {
        match self {
            Elements::List(list) => list.len(),
            Elements::Set(set) => set.len(),
            Elements::SortedSet(set) => set.len(),
        }
    }

    fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Bytes>, Stop> {
        match self {
            Elements::List(list) => list.range(cx, ranks),
            Elements::Set(set) => set.range(cx, ranks),
            Elements::SortedSet(set) => {
                Ok(set.range(cx, ranks)?.into_iter().map(|item| item.member).collect())
            }
        }
    }
}

impl<'a> Options<'a> {
    fn parse(name: &str, words: &'a [Bytes]) -> Result<Options<'a>, Value> {
        let mut options = Options::default();
        let mut rest = words.get(1..).unwrap_or_default();
        loop {
            rest = match rest {
                [] => return Ok(options),
                [word, rest @ ..] if is(word, "asc") || is(word, "desc") => {
                    options.is_descending = is(word, "desc");
                    rest
                }
                [word, rest @ ..] if is(word, "alpha") => {
                    options.is_alphabetic = true;
                    rest
                }
                [word, offset, count, rest @ ..] if is(word, "limit") => {
                    options.offset = integer(offset)?.max(0) as u64;
                    options.count = u64::try_from(integer(count)?).ok();
                    rest
                }
                [word, pattern, rest @ ..] if is(word, "by") => {
                    options.by = Some(pattern);
                    options.keeps_order |= !pattern.contains(&b'*');
                    rest
                }
                [word, pattern, rest @ ..] if is(word, "get") => {
                    options.gets.push(pattern);
                    rest
                }
                [word, _, rest @ ..] if is(word, "store") && name == "sort" => {
                    options.destination = Some(words.len() - rest.len() - 1);
                    rest
                }
                _ => return Err(syntax_error()),
            };
        }
    }

    /// The ranks that `LIMIT` selects, in ascending order.
    fn window(&self, length: u64) -> Range<u64> {
        let start = self.offset.min(length);
        let end = self.count.map_or(length, |count| (start + count).min(length));
        if self.is_descending { length - end..length - start } else { start..end }
    }
}

fn destination(words: &[Bytes]) -> Vec<usize> {
    let options = Options::parse("sort", &words[1..]).unwrap_or_default();
    Vec::from_iter(options.destination.map(|position| position + 1))
}

fn sort(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let options = Options::parse(arguments.name, arguments.words)?;
    let elements = select(cx, arguments, &options)?;
    let gets = if options.gets.is_empty() { &[&b"#"[..]] } else { &options.gets[..] };
    let lookups = elements.iter().flat_map(|element| gets.iter().map(move |get| (get, element)));
    cx.hold(elements.len() * gets.len() * size_of::<Value>())?;
    let values = gather(lookups, |(pattern, element)| {
        let value = cx.step(|cx| look_up(cx, arguments, pattern, element))?;
        cx.hold(value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    })?;
    let Some(destination) = options.destination else {
        let replies = values.into_iter().map(|value| value.map_or(Value::Null, Value::Bulk));
        return Ok(Value::Array(replies.collect()));
    };
    let values: Vec<Bytes> = values.into_iter().map(Option::unwrap_or_default).collect();
    List::store(cx, &arguments.key_at(destination)?, &values)?;
    Ok(Value::Integer(values.len() as i64))
}

/// The elements within `LIMIT`, in the order of the reply.
fn select(cx: &mut Context, arguments: &Arguments, options: &Options) -> Result<Vec<Bytes>, Stop> {
    let key = arguments.key()?;
    let Some(row) = cx.get(&key)? else { return Ok(Vec::new()) };
    let source = Elements::open(cx, &key, row.tag.value_type)?;
    // A set has no order to keep, so it is sorted by its members.
    if options.keeps_order && row.tag.value_type != ValueType::Set {
        let direction =
            if options.is_descending { Direction::Backward } else { Direction::Forward };
        return Ok(direction.order(source.range(cx, options.window(source.len()))?));
    }
    let needed = options.offset.saturating_add(options.count.unwrap_or(u64::MAX)).min(source.len());
    cx.check_room((needed as usize).saturating_mul(size_of::<(Weight, Bytes)>()))?;
    let mut best = Best::new(needed as usize, |a: &(Weight, Bytes), b| {
        // Equal elements have equal weights, however large those are.
        let order =
            if a.1 == b.1 { Ordering::Equal } else { a.partial_cmp(b).expect("no weight is NaN") };
        if options.is_descending { order.reverse() } else { order }
    });
    let depth = 1 + needed.max(1).ilog2() as usize;
    let weigh = |cx: &mut Context, ranks| {
        gather(source.range(cx, ranks)?, |element| {
            // A slice would keep its whole page in memory.
            let element = Bytes::copy_from_slice(&element);
            Ok((weight_of(cx, arguments, options, &element)?, element))
        })
    };
    let mut batches = Batches::new(0..source.len(), Direction::Forward);
    while let Some(batch) = batches.next(cx, weigh)? {
        for (weight, element) in batch {
            let text_bytes = if let Weight::Text(Some(text)) = &weight { text.len() } else { 0 };
            cx.charge(depth * (1 + text_bytes / 64))?;
            let bytes = element.len() + if options.by.is_some() { text_bytes } else { 0 };
            best.add(cx, (weight, element), bytes)?;
        }
    }
    let selected = best.into_sorted(cx).into_iter().skip(options.offset as usize);
    Ok(selected.map(|(_, element)| element).collect())
}

fn weight_of(
    cx: &mut Context,
    arguments: &Arguments,
    options: &Options,
    element: &Bytes,
) -> Result<Weight, Stop> {
    let text = match options.by {
        Some(pattern) if !options.keeps_order => look_up(cx, arguments, pattern, element)?,
        _ => Some(element.clone()),
    };
    cx.charge(text.as_ref().map_or(0, Bytes::len) / 64)?;
    Ok(match text {
        _ if options.is_alphabetic || options.keeps_order => Weight::Text(text),
        Some(text) => Weight::Number(parse_weight(&text)?),
        None => Weight::Number(0.0),
    })
}

fn parse_weight(text: &[u8]) -> Result<f64, Stop> {
    parse_score(text.trim_ascii_start())
        .ok_or_else(|| Stop::error("One or more scores can't be converted into double"))
}

/// `#` is the element. In `name:*` and `user:*->field`, it replaces the first `*`.
fn look_up(
    cx: &mut Context,
    arguments: &Arguments,
    pattern: &[u8],
    element: &Bytes,
) -> Result<Option<Bytes>, Stop> {
    cx.charge(5 + (pattern.len() + element.len()) / 64)?;
    if pattern == b"#" {
        return Ok(Some(element.clone()));
    }
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(None) };
    let rest = &pattern[star + 1..];
    // An arrow counts only if a field follows it.
    let (suffix, field) = match rest.windows(3).position(|window| window.starts_with(b"->")) {
        Some(arrow) => (&rest[..arrow], Some(&rest[arrow + 2..])),
        None => (rest, None),
    };
    let name = [&pattern[..star], element, suffix].concat();
    let Ok(key) = arguments.key_of(&name.into()) else { return Ok(None) };
    let Some(row) = cx.get(&key)? else { return Ok(None) };
    match (row.tag.value_type, field) {
        (ValueType::String, None) => Ok(Some(row.value)),
        (ValueType::Hash, Some(field)) => Hash::open_or_new(cx, &key)?.get(cx, field),
        _ => Ok(None),
    }
}
