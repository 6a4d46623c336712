//! `ZUNION`, `ZINTER`, `ZDIFF` and their variants.

use super::Output;
use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::collections::{Aggregate, Combination, Operand, Scored, count_common, parse_score};
use crate::families::collection::number;
use crate::families::set::intersection_limit;
use crate::tree::gather;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;

pub(super) fn show(
    cx: &mut Context,
    arguments: &Arguments,
    combination: Combination,
) -> Result<Value, Stop> {
    run(cx, arguments, arguments.words, combination, Output::Members)
}

pub(super) fn store(
    cx: &mut Context,
    arguments: &Arguments,
    combination: Combination,
) -> Result<Value, Stop> {
    run(cx, arguments, &arguments.words[1..], combination, Output::Store)
}

pub(super) fn count_intersection(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let operands = operands(cx, arguments, arguments.words)?;
    let limit = intersection_limit(&arguments.words[1 + operands.len()..])?;
    count_common(cx, operands, limit).map(number)
}

/// `words` begin with the number of keys.
fn operands(
    cx: &mut Context,
    arguments: &Arguments,
    words: &[Bytes],
) -> Result<Vec<Operand>, Stop> {
    let Ok(count @ 1..) = usize::try_from(integer(&words[0])?) else {
        let name = arguments.name;
        return Err(Stop::error(format!("at least 1 input key is needed for '{name}' command")));
    };
    let keys = words[1..].get(..count).ok_or_else(syntax_error)?;
    gather(keys, |key| Operand::open(cx, &arguments.key_of(key)?))
}

fn run(
    cx: &mut Context,
    arguments: &Arguments,
    words: &[Bytes],
    combination: Combination,
    mut output: Output,
) -> Result<Value, Stop> {
    let mut operands = operands(cx, arguments, words)?;
    let mut aggregate = Aggregate::Sum;
    let combines_scores = combination != Combination::Difference;
    let mut options = words[1 + operands.len()..].iter();
    while let Some(option) = options.next() {
        if combines_scores && is(option, "weights") && options.len() >= operands.len() {
            for (operand, word) in operands.iter_mut().zip(&mut options) {
                operand.weight =
                    parse_score(word).ok_or_else(|| Stop::error("weight value is not a float"))?;
            }
        } else if combines_scores && is(option, "aggregate") {
            aggregate = match options.next() {
                Some(word) if is(word, "sum") => Aggregate::Sum,
                Some(word) if is(word, "min") => Aggregate::Min,
                Some(word) if is(word, "max") => Aggregate::Max,
                _ => return Err(syntax_error().into()),
            };
        } else if output != Output::Store && is(option, "withscores") {
            output = Output::MembersAndScores;
        } else {
            return Err(syntax_error().into());
        }
    }
    let mut members = combination.of(cx, operands, aggregate)?;
    Scored::sort(cx, &mut members)?;
    output.deliver(cx, arguments, members)
}
