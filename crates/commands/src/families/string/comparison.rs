//! Conditions on the value of a string, and the commands that delete by them.

use crate::arguments::{Arguments, is, wrong_arity};
use crate::{Context, Stop};
use flotilla_api::redis::Value;
use xxhash_rust::xxh3::xxh3_64;

const DIGEST_DIGITS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    Different,
    EqualDigest,
    DifferentDigest,
}

impl Comparison {
    pub(super) fn of_option(word: &[u8]) -> Option<Comparison> {
        let comparisons = [
            ("ifeq", Comparison::Equal),
            ("ifne", Comparison::Different),
            ("ifdeq", Comparison::EqualDigest),
            ("ifdne", Comparison::DifferentDigest),
        ];
        comparisons.into_iter().find_map(|(option, own)| is(word, option).then_some(own))
    }

    /// An absent key differs from every value and digest.
    pub(super) fn holds(
        self,
        cx: &mut Context,
        value: Option<&[u8]>,
        operand: &[u8],
    ) -> Result<bool, Stop> {
        let is_equal = match (self, value) {
            (_, None) => false,
            (Comparison::Equal | Comparison::Different, Some(value)) => value == operand,
            _ if operand.len() != DIGEST_DIGITS => {
                return Err(Stop::error("must be exactly 16 hexadecimal characters"));
            }
            (_, Some(value)) => is(operand, &digest_of(cx, value)?),
        };
        Ok(is_equal == matches!(self, Comparison::Equal | Comparison::EqualDigest))
    }
}

fn digest_of(cx: &mut Context, value: &[u8]) -> Result<String, Stop> {
    cx.charge(value.len() / 64)?;
    Ok(format!("{:0DIGEST_DIGITS$x}", xxh3_64(value)))
}

pub(super) fn digest(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let Some(value) = cx.string(&arguments.key()?)? else { return Ok(Value::Null) };
    Ok(Value::bulk(digest_of(cx, &value)?))
}

pub(super) fn delifeq(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key = arguments.key()?;
    let value = cx.string(&key)?;
    let holds = Comparison::Equal.holds(cx, value.as_deref(), &arguments.words[1])?;
    Ok(Value::Integer((holds && cx.delete(&key)?).into()))
}

pub(super) fn delex(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key = arguments.key()?;
    let holds = match &arguments.words[1..] {
        [] => true,
        // Redis looks at the key before it looks at the option.
        [option, operand] => {
            let Some(row) = cx.get(&key)? else { return Ok(Value::Integer(0)) };
            if !row.is_string() {
                let text = "Key should be of string type if conditions are specified";
                return Err(Stop::error(text));
            }
            let comparison = Comparison::of_option(option)
                .ok_or_else(|| Stop::error("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?;
            comparison.holds(cx, Some(&row.value), operand)?
        }
        _ => return Err(wrong_arity(arguments.name).into()),
    };
    Ok(Value::Integer((holds && cx.delete(&key)?).into()))
}
