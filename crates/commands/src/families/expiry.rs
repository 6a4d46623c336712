//! Times to live in arguments, and the commands that change them.

use crate::Shape;
use crate::arguments::{Arguments, ParseResult, integer, is, plan, shown};
use crate::table::{ONE, commands};
use Unit::{Millis, Seconds, UnixMillis, UnixSeconds};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::Operation::Head;
use flotilla_types::{DeadlineRule, Edit, Key, Mutation, Operation, Timestamp, Ttl};
use std::time::Duration;

commands! {
    "generic" {
        "expire", -3, ONE, [WRITE, FAST], "key seconds [NX|XX|GT|LT]",
            "Sets the time to live", Parse(|a| expire(a, Seconds));
        "pexpire", -3, ONE, [WRITE, FAST], "key milliseconds [NX|XX|GT|LT]",
            "Sets the time to live", Parse(|a| expire(a, Millis));
        "expireat", -3, ONE, [WRITE, FAST], "key unix-seconds [NX|XX|GT|LT]",
            "Sets the expiry time", Parse(|a| expire(a, UnixSeconds));
        "pexpireat", -3, ONE, [WRITE, FAST], "key unix-milliseconds [NX|XX|GT|LT]",
            "Sets the expiry time", Parse(|a| expire(a, UnixMillis));
        "ttl", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the time to live in seconds",
            Parse(|a| a.each(Head, Shape::Ttl { unit_ms: 1000 }));
        "pttl", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the time to live in milliseconds",
            Parse(|a| a.each(Head, Shape::Ttl { unit_ms: 1 }));
        "expiretime", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the expiry time in seconds",
            Parse(|a| a.each(Head, Shape::Deadline { unit_ms: 1000 }));
        "pexpiretime", 2, ONE, [READ_ONLY, FAST], "key",
            "Returns the expiry time in milliseconds",
            Parse(|a| a.each(Head, Shape::Deadline { unit_ms: 1 }));
        "persist", 2, ONE, [WRITE, FAST], "key",
            "Removes the expiry time", Parse(|a| a.each(persist, Shape::Changed));
    }
}

/// How an argument gives a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl Unit {
    pub(super) fn of_option(word: &[u8]) -> Option<Unit> {
        let units = [
            ("ex", Unit::Seconds),
            ("px", Unit::Millis),
            ("exat", Unit::UnixSeconds),
            ("pxat", Unit::UnixMillis),
        ];
        units.into_iter().find_map(|(option, unit)| is(word, option).then_some(unit))
    }
}

impl Arguments<'_> {
    /// Refuses numbers below `min`.
    pub(super) fn ttl(&self, word: &[u8], unit: Unit, min: i64) -> Result<Ttl, Value> {
        let factor = if matches!(unit, Unit::Seconds | Unit::UnixSeconds) { 1000 } else { 1 };
        match Some(integer(word)?)
            .filter(|number| *number >= min)
            .and_then(|number| number.checked_mul(factor))
        {
            Some(..=0) => Ok(Ttl::Until(Timestamp(0))),
            Some(ms) if matches!(unit, Unit::UnixSeconds | Unit::UnixMillis) => {
                Ok(Ttl::Until(Timestamp(ms as u64)))
            }
            Some(ms) if ms.checked_add_unsigned(self.limits.now.0).is_some() => {
                Ok(Ttl::For(Duration::from_millis(ms as u64)))
            }
            _ => Err(Value::error(format_args!("invalid expire time in '{}' command", self.name))),
        }
    }
}

pub(super) fn set_deadline(key: Key, ttl: Ttl, rules: Vec<DeadlineRule>) -> Operation {
    Operation::Write(Mutation::edit(key, Edit::SetDeadline { ttl: Some(ttl), rules }))
}

pub(super) fn persist(key: Key) -> Operation {
    Operation::Write(Mutation::edit(
        key,
        Edit::SetDeadline { ttl: None, rules: vec![DeadlineRule::IfSet] },
    ))
}

fn expire(arguments: &Arguments, unit: Unit) -> ParseResult {
    let rules = parse_rules(&arguments.words[2..])?;
    let ttl = arguments.ttl(&arguments.words[1], unit, i64::MIN)?;
    plan(vec![set_deadline(arguments.key()?, ttl, rules)], Shape::Changed)
}

pub(super) fn parse_rules(words: &[Bytes]) -> Result<Vec<DeadlineRule>, Value> {
    use DeadlineRule::*;
    let mut rules = Vec::new();
    for word in words {
        match [("nx", IfUnset), ("xx", IfSet), ("gt", IfLater), ("lt", IfEarlier)]
            .into_iter()
            .find(|(option, _)| is(word, option))
        {
            Some((_, rule)) if rules.contains(&rule) => {}
            Some((_, rule)) => rules.push(rule),
            None => return Err(Value::error(format_args!("Unsupported option {}", shown(word)))),
        }
    }
    if rules.contains(&IfUnset) && rules.len() > 1 {
        return Err(Value::error(
            "NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if rules.contains(&IfLater) && rules.contains(&IfEarlier) {
        return Err(Value::error("GT and LT options at the same time are not compatible"));
    }
    Ok(rules)
}
