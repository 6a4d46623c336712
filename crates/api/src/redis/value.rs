//! Replies and their encoding.

use bytes::Bytes;
use std::fmt::Display;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Status(&'static str),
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
}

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
        write_number(b'*', length, out);
    }

    pub fn write(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_resp3 = protocol == Protocol::Resp3;
        match self {
            Value::Status(text) => write_line(b'+', text, out),
            Value::Error(text) => write_line(b'-', &text.replace(['\r', '\n'], " "), out),
            Value::Integer(number) => write_number(b':', *number, out),
            Value::Bulk(bytes) => write_bytes(b'$', bytes, out),
            Value::Text(text) if is_resp3 => {
                write_bytes(b'=', format!("txt:{text}").as_bytes(), out)
            }
            Value::Text(text) => write_bytes(b'$', text.as_bytes(), out),
            Value::Null | Value::NullArray if is_resp3 => write_line(b'_', "", out),
            Value::Null => write_line(b'$', "-1", out),
            Value::NullArray => write_line(b'*', "-1", out),
            Value::Array(items) | Value::Set(items) => {
                write_number(
                    if is_resp3 && matches!(self, Value::Set(_)) { b'~' } else { b'*' },
                    items.len(),
                    out,
                );
                items.iter().for_each(|item| item.write(protocol, out));
            }
            Value::Map(fields) => {
                if is_resp3 {
                    write_number(b'%', fields.len(), out)
                } else {
                    write_number(b'*', 2 * fields.len(), out)
                }
                for (name, value) in fields {
                    write_bytes(b'$', name.as_bytes(), out);
                    value.write(protocol, out);
                }
            }
        }
    }
}

fn write_line(kind: u8, text: &str, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn write_number(kind: u8, number: impl itoa::Integer, out: &mut Vec<u8>) {
    write_line(kind, itoa::Buffer::new().format(number), out);
}

fn write_bytes(kind: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_number(kind, bytes.len(), out);
    out.reserve(bytes.len() + 2);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}
