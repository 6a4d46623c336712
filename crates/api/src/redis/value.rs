//! Replies and their encoding.

use super::format_double;
use bytes::Bytes;
use std::fmt::Display;
use std::fmt::NumBuffer;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

/// A reply. RESP2 gets the closest type that it has.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Status(&'static str),
    /// A status from a script or from another server.
    Line(Bytes),
    /// It begins with a code, such as `ERR`.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    /// Lines for people to read.
    Text(String),
    Null,
    NullArray,
    Array(Vec<Value>),
    Set(Vec<Value>),
    Map(Vec<(&'static str, Value)>),
    /// A map with any keys. In RESP2, keys and values alternate in one array.
    Pairs(Vec<(Value, Value)>),
    Double(f64),
    Boolean(bool),
    /// Decimal digits.
    BigNumber(Bytes),
    /// A format, such as `txt`, and a text.
    Verbatim([u8; 3], Bytes),
    /// A message that the client did not ask for.
    Push(Vec<Value>),
}

/// Only a script can return NaN, and no decision compares the replies of scripts.
impl Eq for Value {}

impl Value {
    pub const OK: Value = Value::Status("OK");

    /// An error with the code `ERR`.
    pub fn error(message: impl Display) -> Value {
        Value::Error(format!("ERR {message}"))
    }

    pub fn bulk(text: impl Display) -> Value {
        Value::Bulk(text.to_string().into())
    }

    /// Begins an array whose items the caller writes.
    pub fn write_array_start(length: usize, out: &mut Vec<u8>) {
        write_length(b'*', length, out);
    }

    /// Writes what [`Value::Bulk`] would.
    #[inline]
    pub fn write_bulk(bytes: &[u8], out: &mut Vec<u8>) {
        write_bytes(b'$', bytes, out);
    }

    pub fn write(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_resp3 = protocol == Protocol::Resp3;
        match self {
            Value::Status(text) => write_line(b'+', text, out),
            Value::Error(text) => write_untrusted_line(b'-', text.as_bytes(), out),
            Value::Integer(number) => write_integer(*number, out),
            Value::Bulk(bytes) => write_bytes(b'$', bytes, out),
            Value::Text(text) if is_resp3 => {
                write_bytes(b'=', format!("txt:{text}").as_bytes(), out)
            }
            Value::Text(text) => write_bytes(b'$', text.as_bytes(), out),
            Value::Null | Value::NullArray if is_resp3 => write_line(b'_', "", out),
            Value::Null => write_line(b'$', "-1", out),
            Value::NullArray => write_line(b'*', "-1", out),
            Value::Set(items) if is_resp3 => write_items(b'~', items, protocol, out),
            Value::Push(items) if is_resp3 => write_items(b'>', items, protocol, out),
            Value::Array(items) | Value::Set(items) | Value::Push(items) => {
                write_items(b'*', items, protocol, out)
            }
            Value::Line(text) => write_untrusted_line(b'+', text, out),
            Value::Double(number) if is_resp3 => write_line(b',', &format_double(*number), out),
            Value::Double(number) => write_bytes(b'$', format_double(*number).as_bytes(), out),
            Value::Boolean(true) if is_resp3 => write_line(b'#', "t", out),
            Value::Boolean(false) if is_resp3 => write_line(b'#', "f", out),
            Value::Boolean(is_true) => write_integer(i64::from(*is_true), out),
            Value::BigNumber(digits) if is_resp3 => write_untrusted_line(b'(', digits, out),
            Value::Verbatim(format, text) if is_resp3 => {
                write_bytes(b'=', &[&format[..], b":", text].concat(), out)
            }
            Value::BigNumber(text) | Value::Verbatim(_, text) => write_bytes(b'$', text, out),
            Value::Pairs(pairs) => {
                write_map_start(pairs.len(), protocol, out);
                for (key, value) in pairs {
                    key.write(protocol, out);
                    value.write(protocol, out);
                }
            }
            Value::Map(fields) => {
                write_map_start(fields.len(), protocol, out);
                for (name, value) in fields {
                    write_bytes(b'$', name.as_bytes(), out);
                    value.write(protocol, out);
                }
            }
        }
    }
}

fn write_items(kind: u8, items: &[Value], protocol: Protocol, out: &mut Vec<u8>) {
    write_length(kind, items.len(), out);
    for item in items {
        item.write(protocol, out);
    }
}

fn write_map_start(pairs: usize, protocol: Protocol, out: &mut Vec<u8>) {
    match protocol {
        Protocol::Resp2 => write_length(b'*', 2 * pairs, out),
        Protocol::Resp3 => write_length(b'%', pairs, out),
    }
}

/// A line break would let the text pass for a second reply.
fn write_untrusted_line(kind: u8, text: &[u8], out: &mut Vec<u8>) {
    out.push(kind);
    out.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

fn write_line(kind: u8, text: &str, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn write_length(kind: u8, length: usize, out: &mut Vec<u8>) {
    write_line(kind, length.format_into(&mut NumBuffer::new()), out);
}

fn write_integer(number: i64, out: &mut Vec<u8>) {
    write_line(b':', number.format_into(&mut NumBuffer::new()), out);
}

fn write_bytes(kind: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_length(kind, bytes.len(), out);
    out.reserve(bytes.len() + 2);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}
