//! `cjson.encode`.

use super::{DEPTH_MAX, Options, Switch, numbers, options, require_one_argument};
use crate::library::one;
use crate::library::table::Shape;
use crate::vm::{Buffer, Error, Item, Lua, Result, TOP};

pub(super) fn encode(lua: &mut Lua) -> Result<usize> {
    require_one_argument(lua)?;
    let mut encoder = Encoder { options: options(lua)?, out: Buffer::new(lua) };
    encoder.value(lua, 1)?;
    one(lua.push_string(encoder.out.bytes()))
}

struct Encoder<'a> {
    options: Options,
    out: Buffer<'a>,
}

fn refusal(item: Item, reason: &str) -> Error {
    Error::new(format!("Cannot serialise {}: {reason}", item.type_name()))
}

impl Encoder<'_> {
    /// Writes the top value.
    fn value(&mut self, lua: &mut Lua, depth: i64) -> Result<()> {
        if lua.item(TOP) != Item::Table {
            return self.scalar(lua);
        }
        match self.array_length(lua, depth)? {
            0 => self.object(lua, depth),
            length => self.array(lua, length, depth),
        }
    }

    /// 0 for an object.
    fn array_length(&self, lua: &mut Lua, depth: i64) -> Result<i64> {
        let Options { encode_depth, sparse_ratio, sparse_safe_length, .. } = self.options;
        if depth > encode_depth.min(DEPTH_MAX) {
            return Err(Error::new(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let Shape { pairs, last: Some(last) } = Shape::of_top(lua)? else { return Ok(0) };
        let is_sparse = sparse_ratio > 0 && last > sparse_safe_length.max(pairs * sparse_ratio);
        match (is_sparse, self.options.sparse_convert) {
            (false, _) => Ok(last),
            (true, Switch::On) => Ok(0),
            (true, _) => Err(refusal(Item::Table, "excessively sparse array")),
        }
    }

    fn array(&mut self, lua: &mut Lua, length: i64, depth: i64) -> Result<()> {
        for position in 1..=length {
            self.out.add(lua, if position == 1 { b"[" } else { b"," })?;
            lua.get_element(TOP, position)?;
            self.value(lua, depth + 1)?;
            lua.pop(1);
        }
        self.out.add(lua, b"]")
    }

    fn object(&mut self, lua: &mut Lua, depth: i64) -> Result<()> {
        self.out.add(lua, b"{")?;
        lua.for_each_pair(TOP, |lua| {
            self.key(lua)?;
            self.value(lua, depth + 1)
        })?;
        self.out.add(lua, b"}")
    }

    fn key(&mut self, lua: &Lua) -> Result<()> {
        if !self.out.bytes().ends_with(b"{") {
            self.out.add(lua, b",")?;
        }
        match lua.item(-2) {
            Item::String(name) => self.string(lua, name)?,
            Item::Number(number) => self.string(lua, self.number(number)?.as_bytes())?,
            other => return Err(refusal(other, "table key must be a number or string")),
        }
        self.out.add(lua, b":")
    }

    fn scalar(&mut self, lua: &Lua) -> Result<()> {
        match lua.item(TOP) {
            Item::Nil | Item::Null => self.out.add(lua, b"null"),
            Item::Boolean(true) => self.out.add(lua, b"true"),
            Item::Boolean(false) => self.out.add(lua, b"false"),
            Item::Number(number) => self.out.add(lua, self.number(number)?.as_bytes()),
            Item::String(text) => self.string(lua, text),
            other => Err(refusal(other, "type not supported")),
        }
    }

    fn number(&self, number: f64) -> Result<String> {
        match (number.is_finite(), self.options.encode_invalid_numbers) {
            (false, Switch::Off) => Err(refusal(Item::Number(number), "must not be NaN or Inf")),
            (false, Switch::Null) => Ok("null".into()),
            _ => Ok(numbers::format(number, self.options.precision)),
        }
    }

    fn string(&mut self, lua: &Lua, mut text: &[u8]) -> Result<()> {
        let needs_escape =
            |byte: &u8| byte.is_ascii_control() || matches!(byte, b'"' | b'\\' | b'/');
        lua.charge(text.len() / 16)?;
        self.out.add(lua, b"\"")?;
        while let Some(index) = text.iter().position(needs_escape) {
            self.out.add(lua, &text[..index])?;
            match text[index] {
                0x08 => self.out.add(lua, b"\\b"),
                0x0c => self.out.add(lua, b"\\f"),
                b'\n' => self.out.add(lua, b"\\n"),
                b'\r' => self.out.add(lua, b"\\r"),
                b'\t' => self.out.add(lua, b"\\t"),
                byte @ (b'"' | b'\\' | b'/') => self.out.add(lua, &[b'\\', byte]),
                byte => self.out.add(lua, format!("\\u{byte:04x}").as_bytes()),
            }?;
            text = &text[index + 1..];
        }
        self.out.add(lua, text)?;
        self.out.add(lua, b"\"")
    }
}
