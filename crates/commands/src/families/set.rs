//! Commands on sets.

use super::collection::pop::pop_count;
use super::collection::random::choose;
use super::collection::scan::Scan;
use super::collection::{bulk_or_null, bulks, check_sizes, key_count, limit, number, signed_count};
use crate::arguments::{Arguments, is, syntax_error};
use crate::collections::Combination::{self, Difference, Intersection, Union};
use crate::collections::{Aggregate, Operand, Set, count_common, sort_integers};
use crate::events::EventRule;
use crate::table::{ALL, NONE, ONE, TWO, commands};
use crate::tree::gather;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;

commands! {
    "set" {
        "sadd", -3, ONE, [WRITE, DENY_OOM, FAST], "key member...",
            "Adds members", Run(add);
        "srem", -3, ONE, [WRITE, FAST, REMOVE], "key member...",
            "Removes members", Run(remove);
        "scard", 2, ONE, [READ_ONLY, FAST], "key",
            "Counts the members", Run(|cx, a| Ok(number(open(cx, a)?.len())));
        "sismember", 3, ONE, [READ_ONLY, FAST], "key member",
            "Returns whether a member exists",
            Run(|cx, a| open(cx, a)?.contains(cx, &a.words[1]).map(number));
        "smismember", -3, ONE, [READ_ONLY, FAST], "key member...",
            "Returns whether each member exists", Run(contains_each);
        "smembers", 2, ONE, [READ_ONLY], "key",
            "Returns all members", Run(|cx, a| Ok(Value::Set(bulks(open(cx, a)?.members(cx)?))));
        "smove", 4, TWO, [WRITE, FAST, REMOVE], "source destination member",
            "Moves a member to another set", Run(move_member),
            event: EventRule::Edits("srem");
        "spop", -2, ONE, [WRITE, FAST, POP], "key [count]",
            "Takes random members", Run(pop);
        "srandmember", -2, ONE, [READ_ONLY], "key [count]",
            "Returns random members", Run(random);
        "sscan", -3, ONE, [READ_ONLY], "key cursor [MATCH pattern] [COUNT count]",
            "Iterates over the members", Run(scan);
        "sunion", -2, ALL, [READ_ONLY], "key...",
            "Returns the union", Run(|cx, a| show(cx, a, Union));
        "sinter", -2, ALL, [READ_ONLY], "key...",
            "Returns the intersection", Run(|cx, a| show(cx, a, Intersection));
        "sdiff", -2, ALL, [READ_ONLY], "key...",
            "Returns the members that only the first set has", Run(|cx, a| show(cx, a, Difference));
        "sunionstore", -3, ALL, [WRITE, DENY_OOM], "destination key...",
            "Stores the result of SUNION", Run(|cx, a| store(cx, a, Union)),
            event: EventRule::Stores("sunionstore");
        "sinterstore", -3, ALL, [WRITE, DENY_OOM], "destination key...",
            "Stores the result of SINTER", Run(|cx, a| store(cx, a, Intersection)),
            event: EventRule::Stores("sinterstore");
        "sdiffstore", -3, ALL, [WRITE, DENY_OOM], "destination key...",
            "Stores the result of SDIFF", Run(|cx, a| store(cx, a, Difference)),
            event: EventRule::Stores("sdiffstore");
        "sintercard", -3, NONE.and_counted(1), [READ_ONLY], "numkeys key... [LIMIT limit]",
            "Counts the members of the intersection", Run(count_intersection);
    }
}

fn open(cx: &mut Context, arguments: &Arguments) -> Result<Set, Stop> {
    Set::open_or_new(cx, &arguments.key()?)
}

fn add(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let members = &arguments.words[1..];
    check_sizes(arguments, members)?;
    let mut set = open(cx, arguments)?;
    let added = set.add_all(cx, members)?;
    set.save(cx)?;
    Ok(number(added))
}

fn remove(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut set = open(cx, arguments)?;
    let removed = set.remove_all(cx, &arguments.words[1..])?;
    set.save(cx)?;
    Ok(number(removed))
}

fn contains_each(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let set = open(cx, arguments)?;
    gather(&arguments.words[1..], |member| set.contains(cx, member).map(number)).map(Value::Array)
}

fn move_member(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let member = &arguments.words[2];
    let mut source = open(cx, arguments)?;
    if source.is_empty() || arguments.words[0] == arguments.words[1] {
        return source.contains(cx, member).map(number);
    }
    let mut destination = Set::open_or_new(cx, &arguments.key_at(1)?)?;
    let is_moved = source.remove(cx, member)?;
    if is_moved {
        destination.add(cx, member)?;
        source.save(cx)?;
        cx.set_event(EventRule::Edits("sadd"));
        destination.save(cx)?;
    }
    Ok(number(is_moved))
}

fn pop(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let count = pop_count(arguments.words)?;
    let mut set = open(cx, arguments)?;
    let wanted = count.unwrap_or(1) as i64;
    let mut members = choose(cx, set.len(), wanted, |cx, ranks| set.range(cx, ranks))?;
    if members.len() as u64 == set.len() {
        cx.delete(&arguments.key()?)?;
    } else {
        gather(&members, |member| set.remove(cx, member))?;
        set.save(cx)?;
    }
    Ok(match count {
        Some(_) => Value::Set(bulks(members)),
        None => bulk_or_null(members.pop()),
    })
}

fn random(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let count = match arguments.words {
        [_] => None,
        [_, count] => Some(signed_count(count)?),
        _ => return Err(syntax_error().into()),
    };
    let set = open(cx, arguments)?;
    let mut members = choose(cx, set.len(), count.unwrap_or(1), |cx, ranks| set.range(cx, ranks))?;
    Ok(match count {
        Some(_) => Value::Array(bulks(members)),
        None => bulk_or_null(members.pop()),
    })
}

fn scan(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut scan = Scan::at(&arguments.words[1])?;
    let set = open(cx, arguments)?;
    if !set.is_empty() {
        scan.parse_options(&arguments.words[2..])?;
    }
    let batch = set.scan(cx, scan.cursor, scan.count)?;
    scan.reply(cx, batch, |item| (item.key, None))
}

fn operands(cx: &mut Context, arguments: &Arguments, keys: &[Bytes]) -> Result<Vec<Operand>, Stop> {
    gather(keys, |key| Operand::open_set(cx, &arguments.key_of(key)?))
}

fn combine(
    cx: &mut Context,
    arguments: &Arguments,
    keys: &[Bytes],
    combination: Combination,
) -> Result<Vec<Bytes>, Stop> {
    let operands = operands(cx, arguments, keys)?;
    let members = combination.of(cx, operands, Aggregate::Sum)?;
    Ok(sort_integers(members.into_iter().map(|scored| scored.member).collect()))
}

fn show(cx: &mut Context, arguments: &Arguments, combination: Combination) -> Result<Value, Stop> {
    Ok(Value::Set(bulks(combine(cx, arguments, arguments.words, combination)?)))
}

fn store(cx: &mut Context, arguments: &Arguments, combination: Combination) -> Result<Value, Stop> {
    let members = combine(cx, arguments, &arguments.words[1..], combination)?;
    Set::store(cx, &arguments.key()?, &members)?;
    Ok(number(members.len() as u64))
}

fn count_intersection(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key_count = key_count(&arguments.words[0])?;
    let Some((keys, options)) = arguments.words[1..].split_at_checked(key_count) else {
        return Err(Stop::error("Number of keys can't be greater than number of args"));
    };
    let limit = intersection_limit(options)?;
    let operands = operands(cx, arguments, keys)?;
    count_common(cx, operands, limit).map(number)
}

/// Parses the options of `SINTERCARD` and `ZINTERCARD`.
pub(super) fn intersection_limit(options: &[Bytes]) -> Result<u64, Value> {
    options.chunks(2).try_fold(u64::MAX, |_, pair| match pair {
        [option, word] if is(option, "limit") => limit(word, "LIMIT"),
        _ => Err(syntax_error()),
    })
}
