//! Commands on hashes.

use super::collection::random::{Sample, choose};
use super::collection::scan::Scan;
use super::collection::{bulk_or_null, bulks, check_sizes, number, pairs};
use crate::arguments::{Arguments, integer, wrong_arity};
use crate::collections::Hash;
use crate::events::EventRule;
use crate::plan::refusal_reply;
use crate::table::{ONE, commands};
use crate::tree::gather;
use crate::{Context, Stop};
use flotilla_api::redis::Value;
use flotilla_types::{WriteRefusal, float, parse_integer};

commands! {
    "hash" {
        "hset", -4, ONE, [WRITE, DENY_OOM, FAST], "key field value...",
            "Sets fields, and counts the new ones", Run(set);
        "hmset", -4, ONE, [WRITE, DENY_OOM, FAST], "key field value...",
            "Sets fields", Run(|cx, a| set(cx, a).map(|_| Value::OK)),
            event: EventRule::Edits("hset");
        "hsetnx", 4, ONE, [WRITE, DENY_OOM, FAST], "key field value",
            "Sets a field if it is absent", Run(set_if_absent),
            event: EventRule::Edits("hset");
        "hget", 3, ONE, [READ_ONLY, FAST], "key field",
            "Returns the value of a field",
            Run(|cx, a| open_to_read(cx, a)?.get(cx, &a.words[1]).map(bulk_or_null));
        "hmget", -3, ONE, [READ_ONLY, FAST], "key field...",
            "Returns the values of several fields", Run(get_many);
        "hgetall", 2, ONE, [READ_ONLY], "key",
            "Returns all fields with their values", Run(get_all);
        "hkeys", 2, ONE, [READ_ONLY], "key",
            "Returns all fields", Run(fields);
        "hvals", 2, ONE, [READ_ONLY], "key",
            "Returns all values", Run(values);
        "hdel", -3, ONE, [WRITE, FAST, REMOVE], "key field...",
            "Removes fields", Run(remove);
        "hexists", 3, ONE, [READ_ONLY, FAST], "key field",
            "Returns whether a field exists",
            Run(|cx, a| open_to_read(cx, a)?.contains(cx, &a.words[1]).map(number));
        "hlen", 2, ONE, [READ_ONLY, FAST], "key",
            "Counts the fields", Run(|cx, a| Ok(number(open(cx, a)?.len())));
        "hstrlen", 3, ONE, [READ_ONLY, FAST], "key field",
            "Returns the length of a value", Run(value_length);
        "hincrby", 4, ONE, [WRITE, DENY_OOM, FAST], "key field amount",
            "Adds an integer to a value", Run(increment);
        "hincrbyfloat", 4, ONE, [WRITE, DENY_OOM, FAST], "key field number",
            "Adds a floating-point number to a value", Run(add_float);
        "hrandfield", -2, ONE, [READ_ONLY], "key [count [WITHVALUES]]",
            "Returns random fields", Run(random);
        "hscan", -3, ONE, [READ_ONLY], "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
            "Iterates over the fields", Run(scan);
    }
}

fn open(cx: &mut Context, arguments: &Arguments) -> Result<Hash, Stop> {
    Hash::open_or_new(cx, &arguments.key()?)
}

/// All arguments after the key are fields.
fn open_to_read(cx: &mut Context, arguments: &Arguments) -> Result<Hash, Stop> {
    Hash::open_to_read(cx, &arguments.key()?, &arguments.words[1..])
}

fn set(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (pairs, []) = arguments.words[1..].as_chunks() else {
        return Err(wrong_arity(arguments.name).into());
    };
    check_sizes(arguments, &arguments.words[1..])?;
    let mut hash = open(cx, arguments)?;
    let added = hash.set_all(cx, pairs)?;
    hash.save(cx)?;
    Ok(number(added))
}

fn set_if_absent(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    if open(cx, arguments)?.contains(cx, &arguments.words[1])? {
        return Ok(Value::Integer(0));
    }
    set(cx, arguments)
}

fn get_many(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let hash = open_to_read(cx, arguments)?;
    gather(&arguments.words[1..], |field| hash.get(cx, field).map(bulk_or_null)).map(Value::Array)
}

fn get_all(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let items = open(cx, arguments)?.range(cx, 0..u64::MAX)?.into_iter();
    Ok(Value::Pairs(items.map(|item| (Value::Bulk(item.key), Value::Bulk(item.value))).collect()))
}

fn fields(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Ok(Value::Array(bulks(open(cx, arguments)?.fields(cx, 0..u64::MAX)?)))
}

fn values(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let items = open(cx, arguments)?.range(cx, 0..u64::MAX)?.into_iter();
    Ok(Value::Array(items.map(|item| Value::Bulk(item.value)).collect()))
}

fn remove(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut hash = open(cx, arguments)?;
    let removed = hash.remove_all(cx, &arguments.words[1..])?;
    hash.save(cx)?;
    Ok(number(removed))
}

fn value_length(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let value = open_to_read(cx, arguments)?.get(cx, &arguments.words[1])?;
    Ok(number(value.map_or(0, |value| value.len() as u64)))
}

fn increment(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let amount = integer(&arguments.words[2])?;
    let sum = update(cx, arguments, |old| {
        let old = parse_integer(old).ok_or_else(|| Value::error("hash value is not an integer"))?;
        old.checked_add(amount).ok_or_else(|| Value::error("increment or decrement would overflow"))
    })?;
    Ok(Value::Integer(sum))
}

fn add_float(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    /// The sum is computed in software.
    const WORK: usize = 500;
    cx.charge(WORK)?;
    let amount = &arguments.words[2];
    let sum = update(cx, arguments, |old| match float::add(old, amount) {
        Err(WriteRefusal::NotAFloat) => Err(Value::error("hash value is not a float")),
        sum => sum.map_err(refusal_reply),
    });
    // An invalid amount takes precedence over other errors.
    if let Err(Stop::Error(_)) = sum {
        float::add(b"0", amount).map_err(|refusal| match refusal {
            WriteRefusal::NotFinite => Value::error("value is NaN or Infinity"),
            _ => refusal_reply(refusal),
        })?;
    }
    Ok(Value::Bulk(sum?.into()))
}

/// Replaces the number in a field. An absent field counts as 0.
fn update<T: ToString>(
    cx: &mut Context,
    arguments: &Arguments,
    change: impl Fn(&[u8]) -> Result<T, Value>,
) -> Result<T, Stop> {
    let field = arguments.value(&arguments.words[1])?;
    let mut hash = open(cx, arguments)?;
    let new = change(hash.get(cx, &field)?.as_deref().unwrap_or(b"0"))?;
    let deadline = hash.deadline(cx, &field)?;
    hash.set(cx, &field, new.to_string().as_bytes(), deadline)?;
    hash.save(cx)?;
    Ok(new)
}

fn random(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let sample = Sample::parse(&arguments.words[1..], "withvalues")?;
    let count = sample.count.unwrap_or(1);
    let hash = open(cx, arguments)?;
    if sample.wants_pairs {
        let items = choose(cx, hash.len(), count, |cx, ranks| hash.range(cx, ranks))?;
        return Ok(pairs(
            cx,
            items.into_iter().map(|item| [item.key, item.value].map(Value::Bulk)),
        ));
    }
    let mut fields = choose(cx, hash.len(), count, |cx, ranks| hash.fields(cx, ranks))?;
    Ok(match sample.count {
        Some(_) => Value::Array(bulks(fields)),
        None => bulk_or_null(fields.pop()),
    })
}

fn scan(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut scan = Scan::at(&arguments.words[1])?;
    scan.is_of_hash = true;
    let hash = open(cx, arguments)?;
    if hash.len() > 0 {
        scan.parse_options(&arguments.words[2..])?;
    }
    let batch = hash.scan(cx, scan.cursor, scan.count)?;
    scan.reply(cx, batch, |field| (field.name, Some(Value::Bulk(field.value))))
}
