//! Converts between replies and Lua values, by the rules of Redis.

use crate::vm::{Index, Item, Lua, Permit, Result, TOP, truncate};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value, format_double};

const DEPTH_MAX: usize = 128;
const ERROR_BYTES_MAX: usize = 64 << 10;

pub(crate) fn too_deep() -> Value {
    Value::error("reached lua stack limit")
}

pub(crate) fn error_text(bytes: &[u8]) -> String {
    let bytes = before_nul(&bytes[..bytes.len().min(ERROR_BYTES_MAX)]);
    String::from_utf8_lossy(bytes).trim_end_matches(['\r', '\n']).into()
}

/// The part of a string that C code sees.
pub(crate) fn before_nul(bytes: &[u8]) -> &[u8] {
    &bytes[..memchr::memchr(0, bytes).unwrap_or(bytes.len())]
}

/// Pushes the reply of a command, as a client of `protocol` gets it.
pub(crate) fn push(lua: &mut Lua, value: &Value, protocol: Protocol) -> Result<()> {
    let is_resp3 = protocol == Protocol::Resp3;
    match value {
        Value::Bulk(bytes) => lua.push_string(bytes),
        Value::Integer(number) => lua.push_number(*number as f64),
        Value::Status(text) => push_wrapped(lua, "ok", text.as_bytes()),
        Value::Line(text) => push_wrapped(lua, "ok", text),
        Value::Error(text) => push_wrapped(lua, "err", text.as_bytes()),
        Value::Null | Value::NullArray if is_resp3 => lua.push_nil(),
        Value::Null | Value::NullArray => lua.push_boolean(false),
        Value::Boolean(value) if is_resp3 => lua.push_boolean(*value),
        Value::Boolean(value) => lua.push_number(u8::from(*value).into()),
        Value::Double(number) if is_resp3 => {
            lua.push_number(*number)?;
            wrap(lua, "double")
        }
        Value::Double(number) => lua.push_string(format_double(*number)),
        Value::BigNumber(digits) if is_resp3 => push_wrapped(lua, "big_number", digits),
        Value::Verbatim(format, text) if is_resp3 => push_verbatim(lua, format, text),
        Value::Text(text) if is_resp3 => push_verbatim(lua, b"txt", text.as_bytes()),
        Value::BigNumber(text) | Value::Verbatim(_, text) => lua.push_string(text),
        Value::Text(text) => lua.push_string(text),
        Value::Set(items) if is_resp3 => {
            push_pairs(lua, "set", items.iter().map(|item| (item, &Value::Boolean(true))))
        }
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            push_array(lua, items.iter(), protocol)
        }
        Value::Pairs(pairs) if is_resp3 => {
            push_pairs(lua, "map", pairs.iter().map(|(key, value)| (key, value)))
        }
        Value::Pairs(pairs) => {
            push_array(lua, pairs.iter().flat_map(|(key, value)| [key, value]), protocol)
        }
        Value::Map(fields) => {
            let pairs = fields.iter().map(|(name, value)| (Value::bulk(name), value.clone()));
            push(lua, &Value::Pairs(pairs.collect()), protocol)
        }
    }
}

/// Pushes `{field = text}`.
pub(crate) fn push_wrapped(lua: &mut Lua, field: &str, text: &[u8]) -> Result<()> {
    lua.push_string(text)?;
    wrap(lua, field)
}

fn wrap(lua: &mut Lua, field: &str) -> Result<()> {
    lua.push_table(0)?;
    lua.sink(1);
    lua.set_field(-2, field)
}

fn push_verbatim(lua: &mut Lua, format: &[u8], text: &[u8]) -> Result<()> {
    push_wrapped(lua, "string", text)?;
    lua.push_string(format)?;
    lua.set_field(-2, "format")?;
    wrap(lua, "verbatim_string")
}

fn push_array<'v>(
    lua: &mut Lua,
    items: impl Iterator<Item = &'v Value>,
    protocol: Protocol,
) -> Result<()> {
    let table = lua.push_table(items.size_hint().0)?;
    for (position, item) in (1..).zip(items) {
        push(lua, item, protocol)?;
        lua.set_element(table, position)?;
    }
    Ok(())
}

fn push_pairs<'v>(
    lua: &mut Lua,
    field: &str,
    pairs: impl Iterator<Item = (&'v Value, &'v Value)>,
) -> Result<()> {
    let table = lua.push_table(0)?;
    for (key, value) in pairs {
        push(lua, key, Protocol::Resp3)?;
        push(lua, value, Protocol::Resp3)?;
        lua.set(table)?;
    }
    wrap(lua, field)
}

/// Pops the result of a script.
pub(crate) fn pop(lua: &mut Lua) -> Result<Value> {
    let protocol = lua.settings().protocol;
    Conversion { memory: lua.permit(), protocol }.pop(lua, 0)
}

struct Conversion<'a> {
    /// A small table can contain another one many times, so the reply counts as memory.
    memory: Permit<'a>,
    protocol: Protocol,
}

impl Conversion<'_> {
    fn pop(&mut self, lua: &mut Lua, depth: usize) -> Result<Value> {
        let slot = lua.height();
        self.memory.grow(lua, size_of::<Value>())?;
        let value = match lua.item(slot) {
            Item::String(bytes) => Value::Bulk(self.copy(lua, bytes)?),
            Item::Number(number) => Value::Integer(truncate(number)),
            Item::Boolean(value) if self.protocol == Protocol::Resp3 => Value::Boolean(value),
            Item::Boolean(true) => Value::Integer(1),
            Item::Table if depth == DEPTH_MAX => too_deep(),
            Item::Table => match self.wrapped(lua, slot)? {
                Some(value) => value,
                None => self.aggregate(lua, slot, depth + 1)?,
            },
            _ => Value::Null,
        };
        lua.truncate(slot - 1);
        Ok(value)
    }

    fn copy(&mut self, lua: &Lua, bytes: &[u8]) -> Result<Bytes> {
        self.memory.grow(lua, bytes.len())?;
        Ok(Bytes::copy_from_slice(bytes))
    }

    fn string_field(&mut self, lua: &mut Lua, table: Index, name: &str) -> Result<Option<Bytes>> {
        lua.get_field(table, name)?;
        let Item::String(bytes) = lua.item(TOP) else { return Ok(None) };
        self.copy(lua, bytes).map(Some)
    }

    /// Converts a table that stands for a single value, such as `{ok = "OK"}`.
    fn wrapped(&mut self, lua: &mut Lua, table: Index) -> Result<Option<Value>> {
        if let Some(bytes) = self.string_field(lua, table, "err")? {
            let text = error_text(&bytes);
            self.memory.grow(lua, text.len().saturating_sub(bytes.len()))?;
            return Ok(Some(Value::Error(text)));
        }
        if let Some(text) = self.string_field(lua, table, "ok")? {
            return Ok(Some(Value::Line(text.slice_ref(before_nul(&text)))));
        }
        if let Item::Number(number) = lua.get_field(table, "double")? {
            return Ok(Some(Value::Double(number)));
        }
        if let Some(digits) = self.string_field(lua, table, "big_number")? {
            let on_one_line = |&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte };
            return Ok(Some(Value::BigNumber(digits.iter().map(on_one_line).collect())));
        }
        if lua.get_field(table, "verbatim_string")? == Item::Table
            && let Some(format) = self.string_field(lua, TOP, "format")?
            && let Some(text) = self.string_field(lua, -2, "string")?
        {
            let format = std::array::from_fn(|index| *format.get(index).unwrap_or(&b' '));
            return Ok(Some(Value::Verbatim(format, text)));
        }
        Ok(None)
    }

    fn aggregate(&mut self, lua: &mut Lua, table: Index, depth: usize) -> Result<Value> {
        if lua.get_field(table, "map")? == Item::Table {
            let mut pairs = Vec::new();
            lua.for_each_pair(TOP, |lua| {
                let value = self.pop(lua, depth)?;
                pairs.push((self.pop(lua, depth)?, value));
                Ok(())
            })?;
            pairs.shrink_to_fit();
            return Ok(Value::Pairs(pairs));
        }
        let mut items = Vec::new();
        let is_set = lua.get_field(table, "set")? == Item::Table;
        if is_set {
            lua.for_each_pair(TOP, |lua| {
                lua.pop(1);
                items.push(self.pop(lua, depth)?);
                Ok(())
            })?;
        } else {
            while lua.get_element(table, items.len() as i64 + 1)? != Item::Nil {
                items.push(self.pop(lua, depth)?);
            }
        }
        items.shrink_to_fit();
        Ok(if is_set { Value::Set(items) } else { Value::Array(items) })
    }
}
