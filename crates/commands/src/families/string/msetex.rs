//! `MSETEX`: several puts with one time to live and one condition.

use super::Options;
use crate::arguments::{Arguments, ParseResult, syntax_error};
use crate::{Context, Parsed, Plan, Shape, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Condition, Mutation, Operation, parse_integer};

/// The puts, and the condition that all their keys must meet.
fn puts(arguments: &Arguments) -> Result<(Plan, Condition), Value> {
    let (pairs, options) = split(arguments.words)?;
    let options = Options::parse(options, "keepttl")?;
    if options.returns_old || options.comparison.is_some() {
        return Err(syntax_error());
    }
    let ttl = options.ttl(arguments)?;
    let operations = Arguments { words: pairs, ..*arguments }.operations(2, |key, rest| {
        let change = options.change(arguments.value(&rest[0])?, ttl);
        Ok(Operation::Write(Mutation::new(key, change)))
    })?;
    Ok((Plan { operations, shape: Shape::Changed }, options.condition))
}

/// Divides the arguments into the pairs and the options.
fn split(words: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Value> {
    let count = parse_integer(&words[0]).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or_else(|| Value::error("invalid numkeys value"))? as usize;
    let parts = words[1..].split_at_checked(2 * count);
    parts.ok_or_else(|| Value::error("wrong number of key-value pairs"))
}

pub(super) fn keys(words: &[Bytes]) -> Vec<usize> {
    let pair_words = split(&words[1..]).map_or(0, |(pairs, _)| pairs.len());
    (2..2 + pair_words).step_by(2).collect()
}

pub(super) fn parse(arguments: &Arguments) -> ParseResult {
    let (plan, condition) = puts(arguments)?;
    // The condition of a mutation decides only about its own key.
    Ok(if condition.is_always() { Parsed::Keys(plan) } else { Parsed::NeedsExecutor })
}

pub(super) fn run(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (plan, condition) = puts(arguments)?;
    if !condition.is_always() {
        // A missing right is an error, even if an earlier key decides the condition.
        cx.require_operations(&plan.operations)?;
        for put in &plan.operations {
            if cx.is_taken(put.key())? != (condition == Condition::IF_PRESENT) {
                return Ok(Value::Integer(0));
            }
        }
    }
    cx.run_plan(plan)
}
