//! The commands that read and write values.

mod comparison;
mod increx;
mod msetex;

use super::expiry::Unit::{Millis, Seconds};
use super::expiry::{Unit, persist, set_deadline};
use crate::Parsed::SetIfAbsent;
use crate::arguments::{Arguments, ParseResult, integer, is, plan, plan_of_parts, syntax_error};
use crate::events::EventRule;
use crate::plan::refusal_reply;
use crate::table::{ALL, NONE, ONE, PAIRS, commands};
use crate::{Context, Parsed, Shape, Stop};
use bytes::Bytes;
use comparison::Comparison;
use flotilla_api::redis::Value;
use flotilla_types::Operation::{Get, Head, Write};
use flotilla_types::{
    ByteRange, Change, Condition, Edit, Key, Mutation, Operation, Ttl, WriteRefusal,
};

commands! {
    "string" {
        "get", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the value", Parse(|a| a.each(Get, Shape::Value));
        "set", -3, ONE, [WRITE, DENY_OOM],
            "key value [NX|XX|IFEQ old|IFNE old|IFDEQ digest|IFDNE digest] [GET] \
             [EX|PX|EXAT|PXAT time|KEEPTTL]",
            "Sets the value", Both(set, set_in_call);
        "setnx", 3, ONE, [WRITE, DENY_OOM, FAST], "key value",
            "Sets the value if the key is absent", Parse(setnx);
        "setex", 4, ONE, [WRITE, DENY_OOM], "key seconds value",
            "Sets the value and the time to live", Parse(|a| setex(a, Seconds));
        "psetex", 4, ONE, [WRITE, DENY_OOM], "key milliseconds value",
            "Sets the value and the time to live", Parse(|a| setex(a, Millis));
        "getset", 3, ONE, [WRITE, DENY_OOM, FAST], "key value",
            "Sets the value and returns the old one", Parse(getset);
        "getdel", 2, ONE, [WRITE, FAST, DELETES], "key",
            "Deletes the key and returns its value",
            Parse(|a| get_then(delete(a.key()?)));
        "delifeq", 3, ONE, [WRITE, FAST, DELETES], "key value",
            "Deletes the key if it has this value", Run(comparison::delifeq),
            event: EventRule::Generic("del");
        "delex", -2, ONE, [WRITE, FAST, DELETES],
            "key [IFEQ value|IFNE value|IFDEQ digest|IFDNE digest]",
            "Deletes the key if its value meets the condition", Run(comparison::delex),
            event: EventRule::Generic("del");
        "digest", 2, ONE, [READ_ONLY, FAST, READS_PART], "key",
            "Returns the XXH3 hash of the value", Run(comparison::digest);
        "getex", -2, ONE, [WRITE, FAST], "key [EX|PX|EXAT|PXAT time|PERSIST]",
            "Returns the value and changes the time to live", Parse(getex);
        "mget", -2, ALL, [READ_ONLY, FAST], "key...",
            "Returns several values as of one moment", Parse(|a| a.each(Get, Shape::Values));
        "mset", -3, PAIRS, [WRITE, DENY_OOM], "key value...",
            "Sets several values atomically", Parse(|a| plan(puts(a)?, Shape::Stored));
        "msetnx", -3, PAIRS, [WRITE, DENY_OOM], "key value...",
            "Sets several values if all keys are absent", Parse(|a| puts(a).map(SetIfAbsent));
        "msetex", -4, NONE.and_found(msetex::keys), [WRITE, DENY_OOM],
            "numkeys key value... [NX|XX] [EX|PX|EXAT|PXAT time|KEEPTTL]",
            "Sets several values and their time to live atomically",
            Both(msetex::parse, msetex::run);
        "strlen", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the length of the value", Parse(|a| a.each(Head, Shape::Length));
        "append", 3, ONE, [WRITE, DENY_OOM, FAST], "key value",
            "Appends to the value", Parse(|a| splice(a, None, &a.words[1]));
        "getrange", 4, ONE, [READ_ONLY, READS_PART], "key start end",
            "Returns a part of the value", Parse(getrange);
        "substr", 4, ONE, [READ_ONLY, READS_PART], "key start end",
            "The same as GETRANGE", Parse(getrange);
        "setrange", 4, ONE, [WRITE, DENY_OOM], "key offset value",
            "Overwrites a part of the value", Parse(setrange);
        "incr", 2, ONE, [WRITE, DENY_OOM, FAST], "key",
            "Adds 1", Parse(|a| increment(a, 1));
        "incrby", 3, ONE, [WRITE, DENY_OOM, FAST], "key amount",
            "Adds an integer", Parse(|a| increment(a, 1));
        "decr", 2, ONE, [WRITE, DENY_OOM, FAST], "key",
            "Subtracts 1", Parse(|a| increment(a, -1));
        "decrby", 3, ONE, [WRITE, DENY_OOM, FAST], "key amount",
            "Subtracts an integer", Parse(|a| increment(a, -1));
        "incrbyfloat", 3, ONE, [WRITE, DENY_OOM, FAST], "key number",
            "Adds a floating-point number", Parse(add_float);
        "increx", -2, ONE, [WRITE, DENY_OOM, FAST],
            "key [BYINT amount|BYFLOAT number] [LBOUND lowest] [UBOUND highest] [SATURATE] \
             [EX|PX|EXAT|PXAT time|PERSIST] [ENX]",
            "Adds a number within bounds, and changes the time to live", Run(increx::increx);
    }
}

/// The options of `SET`, `MSETEX` and `GETEX`.
#[derive(Default)]
struct Options<'a> {
    condition: Condition,
    /// With the value or digest after its option.
    comparison: Option<(Comparison, &'a Bytes)>,
    returns_old: bool,
    /// `KEEPTTL` or `PERSIST`.
    has_ttl_flag: bool,
    ttl: Option<(Unit, &'a Bytes)>,
}

impl<'a> Options<'a> {
    /// An option may be repeated, but not contradicted.
    fn parse(words: &'a [Bytes], ttl_flag: &str) -> Result<Options<'a>, Value> {
        let (mut options, mut words) = (Options::default(), words.iter());
        while let Some(word) = words.next() {
            match Unit::of_option(word) {
                Some(unit)
                    if !options.has_ttl_flag
                        && options.ttl.is_none_or(|(earlier, _)| earlier == unit) =>
                {
                    options.ttl = Some((unit, words.next().ok_or_else(syntax_error)?));
                }
                _ if is(word, ttl_flag) && options.ttl.is_none() => options.has_ttl_flag = true,
                _ if is(word, "nx") && options.condition != Condition::IF_PRESENT => {
                    options.condition = Condition::IF_ABSENT
                }
                _ if is(word, "xx") && options.condition != Condition::IF_ABSENT => {
                    options.condition = Condition::IF_PRESENT
                }
                _ if is(word, "get") => options.returns_old = true,
                _ if let Some(comparison) = Comparison::of_option(word)
                    && options.comparison.is_none_or(|(earlier, _)| earlier == comparison) =>
                {
                    options.comparison = Some((comparison, words.next().ok_or_else(syntax_error)?));
                }
                _ => return Err(syntax_error()),
            }
        }
        if options.comparison.is_some() && !options.condition.is_always() {
            return Err(syntax_error());
        }
        Ok(options)
    }

    #[inline]
    fn ttl(&self, arguments: &Arguments) -> Result<Option<Ttl>, Value> {
        self.ttl.map(|(unit, word)| arguments.ttl(word, unit, 1)).transpose()
    }

    #[inline]
    fn change(&self, value: Bytes, ttl: Option<Ttl>) -> Change {
        if self.has_ttl_flag {
            Change::Edit(Box::new(Edit::Replace(value)))
        } else {
            Change::Put { value, ttl }
        }
    }
}

/// Returns the old value of the key that `write` changes. A collection stays unchanged.
fn get_then(mut write: Operation) -> ParseResult {
    if let Write(mutation) = &mut write {
        mutation.condition = std::mem::take(&mut mutation.condition).and_string();
    }
    plan(vec![Get(write.key().clone()), write], Shape::Value)
}

fn put(arguments: &Arguments, value: &Bytes, options: Options, shape: Shape) -> ParseResult {
    let ttl = options.ttl(arguments)?;
    let (key, value) = (arguments.key()?, arguments.value(value)?);
    let change = options.change(value, ttl);
    let write = Write(Mutation { condition: options.condition, ..Mutation::new(key, change) });
    if options.returns_old { get_then(write) } else { plan(vec![write], shape) }
}

fn set(arguments: &Arguments) -> ParseResult {
    let options = Options::parse(&arguments.words[2..], "keepttl")?;
    if options.comparison.is_some() {
        // The condition of a mutation compares only versions.
        return Ok(Parsed::NeedsExecutor);
    }
    put(arguments, &arguments.words[1], options, Shape::Stored)
}

fn set_in_call(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let options = Options::parse(&arguments.words[2..], "keepttl")?;
    let Options { comparison, returns_old, .. } = options;
    let Parsed::Keys(plan) = put(arguments, &arguments.words[1], options, Shape::Stored)? else {
        unreachable!("a put is a plan")
    };
    if let Some((comparison, operand)) = comparison {
        let old = cx.string(&arguments.key()?)?;
        if !comparison.holds(cx, old.as_deref(), operand)? {
            return Ok(old.filter(|_| returns_old).map_or(Value::Null, Value::Bulk));
        }
    }
    cx.run_plan(plan)
}

fn setnx(arguments: &Arguments) -> ParseResult {
    put(
        arguments,
        &arguments.words[1],
        Options { condition: Condition::IF_ABSENT, ..Options::default() },
        Shape::Changed,
    )
}

fn setex(arguments: &Arguments, unit: Unit) -> ParseResult {
    put(
        arguments,
        &arguments.words[2],
        Options { ttl: Some((unit, &arguments.words[1])), ..Options::default() },
        Shape::Stored,
    )
}

fn getset(arguments: &Arguments) -> ParseResult {
    put(
        arguments,
        &arguments.words[1],
        Options { returns_old: true, ..Options::default() },
        Shape::Value,
    )
}

fn getex(arguments: &Arguments) -> ParseResult {
    let options = Options::parse(&arguments.words[1..], "persist")?;
    if options.returns_old || options.comparison.is_some() || !options.condition.is_always() {
        return Err(syntax_error());
    }
    let key = arguments.key()?;
    match options.ttl.map(|(unit, word)| arguments.ttl(word, unit, 1)) {
        Some(Ok(ttl)) => get_then(set_deadline(key, ttl, Vec::new())),
        // Redis looks for the key first.
        Some(Err(error)) => plan(vec![Head(key)], Shape::IfPresent(Box::new(error))),
        None if options.has_ttl_flag => get_then(persist(key)),
        None => plan(vec![Get(key)], Shape::Value),
    }
}

fn puts(arguments: &Arguments) -> Result<Vec<Operation>, Value> {
    arguments.operations(2, |key, rest| Ok(Write(Mutation::put(key, arguments.value(&rest[0])?))))
}

pub(super) fn delete(key: Key) -> Operation {
    Write(Mutation::new(key, Change::Delete))
}

fn getrange(arguments: &Arguments) -> ParseResult {
    let key = arguments.key()?;
    let (first, last) = (integer(&arguments.words[1])?, integer(&arguments.words[2])?);
    // Both would move to the first byte.
    let first = if last < first && first < 0 { i64::MAX } else { first };
    let range = Operation::Range(Box::new(ByteRange { key, first, last }));
    plan_of_parts(arguments, vec![range], Shape::Range)
}

fn setrange(arguments: &Arguments) -> ParseResult {
    match usize::try_from(integer(&arguments.words[1])?) {
        Ok(_) if arguments.words[2].is_empty() => plan(vec![Head(arguments.key()?)], Shape::Length),
        Ok(offset) => splice(arguments, Some(offset), &arguments.words[2]),
        Err(_) => Err(Value::error("offset is out of range")),
    }
}

fn splice(arguments: &Arguments, offset: Option<usize>, bytes: &Bytes) -> ParseResult {
    let (key, limit) = (arguments.key()?, arguments.limits.value_bytes_max);
    if offset.unwrap_or(0) + bytes.len() > limit {
        return Err(refusal_reply(WriteRefusal::TooLong));
    }
    let edit = Edit::Splice {
        offset: offset.map(|offset| offset as u32),
        bytes: bytes.clone(),
        value_bytes_max: limit as u32,
    };
    plan(vec![Write(Mutation::edit(key.clone(), edit)), Head(key)], Shape::Length)
}

fn increment(arguments: &Arguments, sign: i64) -> ParseResult {
    let amount = arguments.words.get(1).map_or(Ok(1), |word| integer(word))?;
    let by = amount.checked_mul(sign).ok_or_else(|| Value::error("decrement would overflow"))?;
    plan(vec![Write(Mutation::new(arguments.key()?, Change::Increment { by }))], Shape::Sum)
}

fn add_float(arguments: &Arguments) -> ParseResult {
    let (key, by) = (arguments.key()?, arguments.value(&arguments.words[1])?);
    plan(vec![Write(Mutation::edit(key.clone(), Edit::AddFloat(by))), Get(key)], Shape::Value)
}
