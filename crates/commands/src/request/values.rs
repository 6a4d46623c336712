//! Encodes the values of a reply without losing their types, which neither RESP2 nor RESP3 does.

use super::encoding::decode_list;
use bytes::{BufMut, BytesMut};
use flotilla_api::redis::Value;
use flotilla_types::wire::{DecodeError, Reader, Write};

/// Bounds the recursion of the decoder.
const DEPTH_MAX: usize = 256;

mod kind {
    pub(super) const OK: u8 = 0;
    pub(super) const LINE: u8 = 1;
    pub(super) const ERROR: u8 = 2;
    pub(super) const INTEGER: u8 = 3;
    pub(super) const BULK: u8 = 4;
    pub(super) const NULL: u8 = 5;
    pub(super) const NULL_ARRAY: u8 = 6;
    pub(super) const ARRAY: u8 = 7;
    pub(super) const SET: u8 = 8;
    pub(super) const PUSH: u8 = 9;
    pub(super) const PAIRS: u8 = 10;
    pub(super) const DOUBLE: u8 = 11;
    pub(super) const BOOLEAN: u8 = 12;
    pub(super) const BIG_NUMBER: u8 = 13;
    pub(super) const VERBATIM: u8 = 14;
}

/// The memory of a value.
pub fn reply_bytes(value: &Value) -> usize {
    let content = match value {
        Value::Line(bytes) | Value::Bulk(bytes) => bytes.len(),
        Value::BigNumber(bytes) | Value::Verbatim(_, bytes) => bytes.len(),
        Value::Error(text) | Value::Text(text) => text.len(),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            items.iter().map(reply_bytes).sum()
        }
        Value::Map(fields) => {
            fields.iter().map(|(name, item)| name.len() + reply_bytes(item)).sum()
        }
        Value::Pairs(pairs) => pairs.iter().map(|(a, b)| reply_bytes(a) + reply_bytes(b)).sum(),
        _ => 0,
    };
    size_of::<Value>() + content
}

/// Copies the strings of a value, which may be slices of much larger rows.
pub fn unshare(value: &mut Value) {
    match value {
        Value::Bulk(bytes)
        | Value::Line(bytes)
        | Value::BigNumber(bytes)
        | Value::Verbatim(_, bytes) => *bytes = bytes.to_vec().into(),
        Value::Array(items) | Value::Set(items) => items.iter_mut().for_each(unshare),
        Value::Map(fields) => fields.iter_mut().map(|(_, item)| item).for_each(unshare),
        Value::Pairs(pairs) => pairs.iter_mut().flat_map(|(a, b)| [a, b]).for_each(unshare),
        _ => {}
    }
}

pub(super) fn encode_values(values: &[Value], depth: usize, out: &mut BytesMut) {
    out.put_u32_le(values.len() as u32);
    for value in values {
        encode_value(value, depth, out);
    }
}

pub(super) fn encode_value(value: &Value, depth: usize, out: &mut BytesMut) {
    let mut list = |kind, items| {
        out.put_u8(kind);
        encode_values(items, depth + 1, out);
    };
    match value {
        _ if depth == DEPTH_MAX => encode_bytes(kind::ERROR, b"ERR the reply is too deep", out),
        Value::Status("OK") => out.put_u8(kind::OK),
        Value::Status(text) => encode_bytes(kind::LINE, text.as_bytes(), out),
        Value::Line(bytes) => encode_bytes(kind::LINE, bytes, out),
        Value::Error(text) => encode_bytes(kind::ERROR, text.as_bytes(), out),
        Value::Integer(number) => out.write_value(&(kind::INTEGER, number)),
        Value::Bulk(bytes) => encode_bytes(kind::BULK, bytes, out),
        Value::Null => out.put_u8(kind::NULL),
        Value::NullArray => out.put_u8(kind::NULL_ARRAY),
        Value::Array(items) => list(kind::ARRAY, items),
        Value::Set(items) => list(kind::SET, items),
        Value::Push(items) => list(kind::PUSH, items),
        Value::Map(fields) => {
            out.write_value(&(kind::PAIRS, fields.len() as u32));
            for (name, item) in fields {
                encode_bytes(kind::BULK, name.as_bytes(), out);
                encode_value(item, depth + 1, out);
            }
        }
        Value::Pairs(pairs) => {
            out.write_value(&(kind::PAIRS, pairs.len() as u32));
            for (name, item) in pairs {
                encode_value(name, depth + 1, out);
                encode_value(item, depth + 1, out);
            }
        }
        Value::Double(number) => out.write_value(&(kind::DOUBLE, number.to_bits())),
        Value::Boolean(truth) => out.write_value(&(kind::BOOLEAN, truth)),
        Value::BigNumber(digits) => encode_bytes(kind::BIG_NUMBER, digits, out),
        Value::Text(text) => out.write_value(&(kind::VERBATIM, b"txt", text)),
        Value::Verbatim(format, text) => out.write_value(&(kind::VERBATIM, format, text)),
    }
}

fn encode_bytes(kind: u8, bytes: &[u8], out: &mut BytesMut) {
    out.put_u8(kind);
    out.write_bytes(bytes);
}

pub(super) fn decode_values(r: &mut Reader, depth: usize) -> Result<Vec<Value>, DecodeError> {
    decode_list(r, |r| decode_value(r, depth))
}

pub(super) fn decode_value(r: &mut Reader, depth: usize) -> Result<Value, DecodeError> {
    let pair = |r: &mut Reader| Ok((decode_value(r, depth + 1)?, decode_value(r, depth + 1)?));
    match r.u8("value kind")? {
        _ if depth > DEPTH_MAX => Err(DecodeError::Invalid("depth", depth as u64)),
        kind::ARRAY => decode_values(r, depth + 1).map(Value::Array),
        kind::SET => decode_values(r, depth + 1).map(Value::Set),
        kind::PUSH => decode_values(r, depth + 1).map(Value::Push),
        kind::PAIRS => decode_list(r, pair).map(Value::Pairs),
        other => decode_scalar(other, r),
    }
}

fn decode_scalar(kind: u8, r: &mut Reader) -> Result<Value, DecodeError> {
    Ok(match kind {
        kind::OK => Value::OK,
        kind::LINE => Value::Line(r.bytes("status")?),
        kind::ERROR => Value::Error(r.value("error")?),
        kind::INTEGER => Value::Integer(r.u64("integer")?.cast_signed()),
        kind::BULK => Value::Bulk(r.bytes("string")?),
        kind::NULL => Value::Null,
        kind::NULL_ARRAY => Value::NullArray,
        kind::DOUBLE => Value::Double(f64::from_bits(r.u64("double")?)),
        kind::BOOLEAN => Value::Boolean(r.bool("boolean")?),
        kind::BIG_NUMBER => Value::BigNumber(r.bytes("digits")?),
        kind::VERBATIM => Value::Verbatim(r.value("format")?, r.bytes("text")?),
        other => return Err(DecodeError::Invalid("value kind", other.into())),
    })
}
