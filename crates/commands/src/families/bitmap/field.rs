//! `BITFIELD`: integers of up to 64 bits at any offset.

use super::{bit, edit, parse_offset, set_bit};
use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::parse_integer;
use std::ops::Range;

struct Field {
    bits: Range<usize>,
    is_signed: bool,
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

impl Field {
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Field, Value> {
        let width = match kind.split_first().map(|(sign, width)| (sign, parse_integer(width))) {
            Some((b'i', Some(width @ 1..=64)) | (b'u', Some(width @ 1..=63))) => width as usize,
            _ => {
                return Err(Value::error(
                    "Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                     supported but i64 is.",
                ));
            }
        };
        let start = match offset.strip_prefix(b"#") {
            Some(index) => parse_offset(index, width)?,
            None => parse_offset(offset, 1)?,
        };
        Ok(Field { bits: start..start + width, is_signed: kind[0] == b'i' })
    }

    fn min(&self) -> i128 {
        if self.is_signed { -(1 << (self.bits.len() - 1)) } else { 0 }
    }

    fn wrap(&self, number: i128) -> i128 {
        (number - self.min()).rem_euclid(1 << self.bits.len()) + self.min()
    }

    fn read(&self, bytes: &[u8]) -> i64 {
        let bits = self.bits.clone().map(|offset| i128::from(bit(bytes, offset)));
        self.wrap(bits.fold(0, |number, bit| (number << 1) | bit)) as i64
    }

    /// Returns the stored number, or `None` if it overflows and must fail.
    fn write(&self, bytes: &mut [u8], number: i128, overflow: Overflow) -> Option<i64> {
        let max = self.wrap(self.min() - 1);
        let number = match overflow {
            Overflow::Wrap => self.wrap(number),
            Overflow::Saturate => number.clamp(self.min(), max),
            Overflow::Fail if (self.min()..=max).contains(&number) => number,
            Overflow::Fail => return None,
        };
        for (shift, offset) in self.bits.clone().rev().enumerate() {
            set_bit(bytes, offset, (number >> shift) & 1 == 1);
        }
        Some(number as i64)
    }

    fn apply(&self, bytes: &mut [u8], action: Action) -> Value {
        let old = self.read(bytes);
        let reply = match action {
            Action::Get => Some(old),
            Action::Set(new, overflow) => {
                // As in Redis, a negative number overflows an unsigned field at the top.
                let new = if self.is_signed { i128::from(new) } else { i128::from(new as u64) };
                self.write(bytes, new, overflow).and(Some(old))
            }
            Action::Increment(amount, overflow) => {
                self.write(bytes, i128::from(old) + i128::from(amount), overflow)
            }
        };
        reply.map_or(Value::Null, Value::Integer)
    }
}

fn parse(mut words: &[Bytes]) -> Result<Vec<(Field, Action)>, Value> {
    let mut steps = Vec::new();
    let mut overflow = Overflow::Wrap;
    loop {
        words = match words {
            [] => return Ok(steps),
            [name, kind, offset, rest @ ..] if is(name, "get") => {
                steps.push((Field::parse(kind, offset)?, Action::Get));
                rest
            }
            [name, kind, offset, number, rest @ ..] if is(name, "set") || is(name, "incrby") => {
                let action = if is(name, "set") { Action::Set } else { Action::Increment };
                steps.push((Field::parse(kind, offset)?, action(integer(number)?, overflow)));
                rest
            }
            [name, rule, rest @ ..] if is(name, "overflow") => {
                overflow = match &rule.to_ascii_lowercase()[..] {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(Value::error("Invalid OVERFLOW type specified")),
                };
                rest
            }
            _ => return Err(syntax_error()),
        };
    }
}

/// Also `BITFIELD_RO`.
pub(super) fn bitfield(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let steps = parse(&arguments.words[1..])?;
    cx.charge(10 * steps.len())?;
    let writes = steps.iter().filter(|(_, action)| !matches!(action, Action::Get));
    let Some(end) = writes.map(|(field, _)| field.bits.end).max() else {
        let value = cx.string(&arguments.key()?)?.unwrap_or_default();
        let numbers = steps.iter().map(|(field, _)| Value::Integer(field.read(&value)));
        return Ok(Value::Array(numbers.collect()));
    };
    if arguments.name == "bitfield_ro" {
        return Err(Stop::error("BITFIELD_RO only supports the GET subcommand"));
    }
    edit(cx, arguments, end, |bytes| {
        Value::Array(steps.iter().map(|(field, action)| field.apply(bytes, *action)).collect())
    })
}
