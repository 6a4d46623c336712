//! The commands that change numbers, booleans and strings in a document.

use super::document::{Growth, compact_argument, edit, parse_argument, parse_stored};
use super::{Target, count, each_or_null};
use crate::arguments::{Arguments, wrong_arity};
use crate::{Context, Stop};
use flotilla_api::redis::{Protocol, Value};
use flotilla_json::{Number, Value as Json};

#[derive(Clone, Copy)]
pub(super) enum Arithmetic {
    Add,
    Multiply,
    Raise,
}

impl Arithmetic {
    /// Two integers give an integer, unless the second is a negative exponent. `None` if the
    /// result does not fit.
    fn apply(self, left: Number, right: Number) -> Option<Number> {
        let exact = match (self, left.to_i128(), right.to_i128()) {
            (Arithmetic::Add, Some(left), Some(right)) => left.checked_add(right),
            (Arithmetic::Multiply, Some(left), Some(right)) => left.checked_mul(right),
            (Arithmetic::Raise, Some(left), Some(right @ 0..)) => {
                left.checked_pow(right.try_into().ok()?)
            }
            _ => return self.apply_to_floats(left.to_f64(), right.to_f64()),
        };
        Number::from_i128(exact?)
    }

    fn apply_to_floats(self, left: f64, right: f64) -> Option<Number> {
        let result = match self {
            Arithmetic::Add => left + right,
            Arithmetic::Multiply => left * right,
            Arithmetic::Raise => left.powf(right),
        };
        result.is_finite().then_some(Number::Float(result))
    }
}

/// RESP3 gets a list of numbers for any path, and RESP2 gets JSON text.
pub(super) fn calculate(
    cx: &mut Context,
    arguments: &Arguments,
    arithmetic: Arithmetic,
) -> Result<Value, Stop> {
    let target = Target::parse(cx, &arguments.words[1])?;
    let Json::Number(operand) = parse_argument(cx, arguments, &arguments.words[2])? else {
        return Err(Stop::error("the operand is not a number"));
    };
    let results = edit(cx, arguments, &target, Growth::None, |_, value| {
        let Some(number) = number_in(value) else { return Ok(None) };
        let number = arithmetic
            .apply(number, operand)
            .ok_or_else(|| Stop::error("result is not a number that fits 64 bits"))?;
        Ok(Some((number, Json::Number(number).to_text().into())))
    })?;
    if cx.protocol() == Protocol::Resp3 {
        return Ok(each_or_null(results.into_iter().map(|result| result.map(number_reply))));
    }
    let json = if target.is_legacy() {
        Json::Number(target.last(results, "a number")?)
    } else {
        Json::Array(results.into_iter().map(|each| each.map_or(Json::Null, Json::Number)).collect())
    };
    Ok(Value::Bulk(json.to_text().into()))
}

/// `None` for the text of another type.
pub(super) fn number_in(value: &[u8]) -> Option<Number> {
    let [b'-' | b'0'..=b'9', ..] = value else { return None };
    if let Ok(Json::Number(number)) = Json::parse(value) { Some(number) } else { None }
}

pub(super) fn number_reply(number: Number) -> Value {
    match number {
        Number::Integer(number) => Value::Integer(number),
        Number::Unsigned(number) => Value::BigNumber(number.to_string().into()),
        Number::Float(number) => Value::Double(number),
    }
}

pub(super) fn toggle(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let target = Target::parse(cx, &arguments.words[1])?;
    let results = edit(cx, arguments, &target, Growth::None, |_, value| {
        let (b"true" | b"false") = value else { return Ok(None) };
        let flag = value == b"false";
        let reply = if target.is_legacy() { Value::bulk(flag) } else { count(flag.into()) };
        Ok(Some((reply, flag.to_string().into())))
    })?;
    target.reply(results, "a bool")
}

pub(super) fn append(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (path, json) = match arguments.words {
        [_, json] => (Target::ROOT, json),
        [_, path, json] => (&path[..], json),
        _ => return Err(wrong_arity(arguments.name).into()),
    };
    let target = Target::parse(cx, path)?;
    let argument = compact_argument(cx, arguments, json)?;
    let [b'"', suffix @ ..] = &argument[..] else {
        return Err(Stop::error("the value to append is not a JSON string: put it in quotes"));
    };
    let results = edit(cx, arguments, &target, Growth::None, |cx, value| {
        let [b'"', .., b'"'] = value else { return Ok(None) };
        let new = [&value[..value.len() - 1], suffix].concat();
        let length = cx.step(|cx| parse_stored(cx, &new))?.size().string_bytes;
        Ok(Some((count(length), new)))
    })?;
    target.reply(results, "a string")
}
