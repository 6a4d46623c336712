//! `BITFIELD`, and single bits as fields of one bit.
//!
//! A command reads the bytes of each field, and then lets the shard change them. Its reply follows
//! from those bytes.

use super::{BitReply, bytes_of};
use crate::Shape;
use crate::arguments::{Arguments, ParseResult, integer, is, plan_of_parts, syntax_error};
use crate::error_kind::THE_LIMIT_IS;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{
    BitAction, BitField, ByteRange, Edit, FieldBytes, Mutation, Operation, OperationResult,
    Overflow, parse_integer,
};

/// With more fields, a command runs in a call: one read of the value then serves all.
const SENT_FIELDS_MAX: usize = 64;

pub(super) fn getbit(arguments: &Arguments) -> ParseResult {
    plan_of_bit(arguments, parse_offset(&arguments.words[1], 1)?, BitAction::Get)
}

pub(super) fn setbit(arguments: &Arguments) -> ParseResult {
    let offset = parse_offset(&arguments.words[1], 1)?;
    let Some(new @ 0..=1) = parse_integer(&arguments.words[2]) else {
        return Err(Value::error("bit is not an integer or out of range"));
    };
    plan_of_bit(arguments, offset, BitAction::Set(new, Overflow::Wrap))
}

/// Also `BITFIELD_RO`.
pub(super) fn bitfield(arguments: &Arguments) -> ParseResult {
    let fields = parse(&arguments.words[1..])?;
    if arguments.name == "bitfield_ro" && BitField::length_for(&fields) > 0 {
        return Err(Value::error("BITFIELD_RO only supports the GET subcommand"));
    }
    if fields.len() > SENT_FIELDS_MAX && arguments.limits.access != crate::ValueAccess::WholeInCall
    {
        return Ok(crate::Parsed::NeedsExecutor);
    }
    let operations = operations_for(arguments, &fields)?;
    plan_of_parts(arguments, operations, Shape::Bits(Box::new(BitReply::Fields(fields))))
}

pub(super) fn numbers(fields: &[BitField], results: &[OperationResult]) -> Vec<Value> {
    let mut bytes = FieldBytes::new();
    for (field, result) in fields.iter().zip(results) {
        bytes.extend(field.bytes().zip(bytes_of(result).iter().copied()));
    }
    fields.iter().map(|field| field.apply(&mut bytes).map_or(Value::Null, Value::Integer)).collect()
}

fn plan_of_bit(arguments: &Arguments, offset: u32, action: BitAction) -> ParseResult {
    let bit = BitField { offset, width: 1, is_signed: false, action };
    let shape = Shape::Bits(Box::new(BitReply::Bit(bit)));
    plan_of_parts(arguments, operations_for(arguments, &[bit])?, shape)
}

fn operations_for(arguments: &Arguments, fields: &[BitField]) -> Result<Vec<Operation>, Value> {
    let key = arguments.key()?;
    let read = |field: &BitField| {
        let (first, last) = (field.bytes().start as i64, field.bytes().end as i64 - 1);
        Operation::Range(Box::new(ByteRange { key: key.clone(), first, last }))
    };
    let mut operations: Vec<Operation> = fields.iter().map(read).collect();
    let length = BitField::length_for(fields);
    let limit = arguments.limits.value_bytes_max;
    if length > limit {
        return Err(Value::error(format_args!(
            "bit offset is out of range: the value would have {length} bytes, and {THE_LIMIT_IS} \
             {limit} (--value-bytes-max)"
        )));
    }
    if length > 0 {
        let edit = Edit::Bits { fields: fields.to_vec(), value_bytes_max: limit as u32 };
        operations.push(Operation::Write(Mutation::edit(key, edit)));
    } else if fields.is_empty() {
        // The type must still be right.
        operations.push(Operation::Head(key));
    }
    Ok(operations)
}

/// `word` counts in steps of `step` bits. The limit is that of Redis.
fn parse_offset(word: &[u8], step: u8) -> Result<u32, Value> {
    let offset = parse_integer(word).and_then(|count| count.checked_mul(step.into()));
    offset
        .and_then(|offset| u32::try_from(offset).ok())
        .ok_or_else(|| Value::error("bit offset is not an integer or out of range"))
}

fn parse_field(kind: &[u8], offset: &[u8]) -> Result<BitField, Value> {
    let width = match kind.split_first().map(|(sign, width)| (sign, parse_integer(width))) {
        Some((b'i', Some(width @ 1..=64)) | (b'u', Some(width @ 1..=63))) => width as u8,
        _ => {
            return Err(Value::error(
                "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported \
                 but i64 is.",
            ));
        }
    };
    let offset = match offset.strip_prefix(b"#") {
        Some(index) => parse_offset(index, width)?,
        None => parse_offset(offset, 1)?,
    };
    Ok(BitField { offset, width, is_signed: kind[0] == b'i', action: BitAction::Get })
}

fn parse(mut words: &[Bytes]) -> Result<Vec<BitField>, Value> {
    let mut fields = Vec::new();
    let mut overflow = Overflow::Wrap;
    loop {
        words = match words {
            [] => return Ok(fields),
            [name, kind, offset, rest @ ..] if is(name, "get") => {
                fields.push(parse_field(kind, offset)?);
                rest
            }
            [name, kind, offset, number, rest @ ..] if is(name, "set") || is(name, "incrby") => {
                let action = if is(name, "set") { BitAction::Set } else { BitAction::Increment };
                let field = parse_field(kind, offset)?;
                fields.push(BitField { action: action(integer(number)?, overflow), ..field });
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
