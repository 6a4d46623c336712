//! `cmsgpack`: MessagePack. As in Redis, it has neither binary nor extension types.

use super::Member::{self, Function, Text};
use super::one;
use super::table::Shape;
use crate::vm::{Buffer, Error, Index, Item, Lua, Result, TOP, truncate};
use rmp::{Marker, encode};

pub(super) const MEMBERS: &[Member] = &[
    Function("pack", pack),
    Function("unpack", unpack),
    Function("unpack_one", |lua| unpack_some(lua, 1, 2)),
    Function("unpack_limit", |lua| unpack_some(lua, lua.integer(2)?, 3)),
    Text("_NAME", "cmsgpack"),
    Text("_VERSION", "lua-cmsgpack 0.4.0"),
];

/// As in Redis, a deeper table is packed as nil.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 200;
/// A marker with a number or a length.
const HEADER_BYTES_MAX: usize = 9;

fn pack(lua: &mut Lua) -> Result<usize> {
    if lua.argument_count() == 0 {
        return Err(lua.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut out = Buffer::new(lua);
    for position in 1..=lua.argument_count() {
        lua.push_again(position)?;
        pop_packed(lua, &mut out, 0)?;
    }
    one(lua.push_string(out.bytes()))
}

fn written<T, E: std::fmt::Debug>(result: Result<T, E>) {
    result.expect("a vector accepts all bytes");
}

fn pop_packed(lua: &mut Lua, out: &mut Buffer, depth: usize) -> Result<()> {
    let header = out.with_room(lua, HEADER_BYTES_MAX)?;
    match lua.item(TOP) {
        Item::Boolean(value) => written(encode::write_bool(header, value)),
        Item::Number(number) if truncate(number) as f64 == number => {
            written(encode::write_sint(header, truncate(number)))
        }
        Item::Number(number) if f64::from(number as f32) == number => {
            written(encode::write_f32(header, number as f32))
        }
        Item::Number(number) => written(encode::write_f64(header, number)),
        Item::String(bytes) => {
            written(encode::write_str_len(header, bytes.len() as u32));
            out.add(lua, bytes)?;
        }
        Item::Table if depth < PACK_DEPTH_MAX => {
            let Shape { pairs, last } = Shape::of_top(lua)?;
            if last == Some(pairs) {
                written(encode::write_array_len(header, pairs as u32));
                for position in 1..=pairs {
                    lua.get_element(TOP, position)?;
                    pop_packed(lua, out, depth + 1)?;
                }
            } else {
                written(encode::write_map_len(header, pairs as u32));
                lua.for_each_pair(TOP, |lua| {
                    lua.sink(1);
                    pop_packed(lua, out, depth + 1)?;
                    pop_packed(lua, out, depth + 1)
                })?;
            }
        }
        _ => written(encode::write_nil(header)),
    }
    lua.pop(1);
    Ok(())
}

fn unpack(lua: &mut Lua) -> Result<usize> {
    Input(lua.string(1)?).push_values(lua, usize::MAX)
}

/// Returns the next offset, or -1 at the end, and up to `limit` values.
fn unpack_some(lua: &mut Lua, limit: i64, offset_position: Index) -> Result<usize> {
    let offset = lua.integer_or(offset_position, 0)?;
    let data = lua.string(1)?;
    let length = data.len();
    if limit == 0 && offset == 0 {
        return unpack(lua);
    }
    if limit < 0 || offset < 0 {
        return Err(Error::new(format!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        )));
    }
    let Some(mut input) = data.get(offset as usize..).map(Input) else {
        let text = format!("Start offset {offset} greater than input length {length}.");
        return Err(Error::new(text));
    };
    let count = input.push_values(lua, limit as usize)?;
    lua.push_number(if input.0.is_empty() { -1.0 } else { (length - input.0.len()) as f64 })?;
    lua.sink(count as Index);
    Ok(count + 1)
}

struct Input<'a>(&'a [u8]);

enum Token {
    Nil,
    Boolean(bool),
    Number(f64),
    String(u64),
    Array(u64),
    Map(u64),
}

impl<'a> Input<'a> {
    fn push_values(&mut self, lua: &mut Lua, limit: usize) -> Result<usize> {
        let mut count = 0;
        while count < limit && !self.0.is_empty() {
            self.push_value(lua, 0)?;
            count += 1;
        }
        Ok(count)
    }

    fn push_value(&mut self, lua: &mut Lua, depth: usize) -> Result<()> {
        if depth > UNPACK_DEPTH_MAX {
            return Err(Error::new(format!("Input has more than {UNPACK_DEPTH_MAX} levels.")));
        }
        lua.charge(2)?;
        match self.token()? {
            Token::Nil => lua.push_nil(),
            Token::Boolean(value) => lua.push_boolean(value),
            Token::Number(number) => lua.push_number(number),
            Token::String(length) => lua.push_string(self.take(length as usize)?),
            Token::Array(length) => {
                let table = lua.push_table(0)?;
                for position in 1..=length {
                    self.push_value(lua, depth + 1)?;
                    lua.set_element(table, position as i64)?;
                }
                Ok(())
            }
            Token::Map(pairs) => {
                let table = lua.push_table(0)?;
                for _ in 0..pairs {
                    self.push_value(lua, depth + 1)?;
                    self.push_value(lua, depth + 1)?;
                    lua.set(table)?;
                }
                Ok(())
            }
        }
    }

    fn token(&mut self) -> Result<Token> {
        Ok(match Marker::from_u8(self.take(1)?[0]) {
            Marker::Null => Token::Nil,
            Marker::True => Token::Boolean(true),
            Marker::False => Token::Boolean(false),
            Marker::FixPos(number) => Token::Number(number.into()),
            Marker::FixNeg(number) => Token::Number(number.into()),
            Marker::U8 => Token::Number(self.bits(1)? as f64),
            Marker::U16 => Token::Number(self.bits(2)? as f64),
            Marker::U32 => Token::Number(self.bits(4)? as f64),
            Marker::I8 => Token::Number((self.bits(1)? as i8).into()),
            Marker::I16 => Token::Number((self.bits(2)? as i16).into()),
            Marker::I32 => Token::Number((self.bits(4)? as i32).into()),
            // Redis reads both as signed.
            Marker::U64 | Marker::I64 => Token::Number(self.bits(8)? as i64 as f64),
            Marker::F32 => Token::Number(f32::from_bits(self.bits(4)? as u32).into()),
            Marker::F64 => Token::Number(f64::from_bits(self.bits(8)?)),
            Marker::FixStr(length) => Token::String(length.into()),
            Marker::Str8 => Token::String(self.bits(1)?),
            Marker::Str16 => Token::String(self.bits(2)?),
            Marker::Str32 => Token::String(self.bits(4)?),
            Marker::FixArray(length) => Token::Array(length.into()),
            Marker::Array16 => Token::Array(self.bits(2)?),
            Marker::Array32 => Token::Array(self.bits(4)?),
            Marker::FixMap(pairs) => Token::Map(pairs.into()),
            Marker::Map16 => Token::Map(self.bits(2)?),
            Marker::Map32 => Token::Map(self.bits(4)?),
            _ => return Err(Error::new("Bad data format in input.")),
        })
    }

    fn take(&mut self, bytes: usize) -> Result<&'a [u8]> {
        self.0.split_off(..bytes).ok_or_else(|| Error::new("Missing bytes in input."))
    }

    fn bits(&mut self, bytes: usize) -> Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |bits, &byte| (bits << 8) | u64::from(byte)))
    }
}
