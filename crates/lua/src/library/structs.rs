//! `struct`: binary records. Sizes and the default byte order are those of x86-64 on any machine.

use super::Member::{self, Function};
use super::one;
use crate::replies::before_nul;
use crate::vm::{Buffer, Error, Lua, Result, TOP, truncate};

pub(super) const MEMBERS: &[Member] =
    &[Function("pack", pack), Function("size", size), Function("unpack", unpack)];

const INTEGER_BYTES_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Double,
    Padding,
    /// With size 0, the data gives the length.
    Characters,
    /// Ends with a zero byte.
    String,
}

struct Field {
    kind: Kind,
    size: usize,
    /// The bytes before it, for alignment.
    gap: usize,
}

struct Format<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(lua: &Lua<'a>) -> Result<Format<'a>> {
        let format = lua.string(1)?;
        lua.charge_bytes(format.len())?;
        Ok(Format { rest: before_nul(format), is_big_endian: false, alignment: 1 })
    }

    /// The field after `offset` bytes.
    fn next(&mut self, lua: &Lua, offset: usize) -> Result<Option<Field>> {
        while let Some(&option) = self.rest.split_off_first() {
            lua.charge(2)?;
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => (integer, self.number_or(4)?),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Double, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Characters, self.number_or(1)?),
                b's' => (Kind::String, 0),
                _ => {
                    self.configure(lua, option)?;
                    continue;
                }
            };
            if kind == integer && size > INTEGER_BYTES_MAX {
                return Err(Error::new(format!(
                    "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                )));
            }
            let unit = if kind == Kind::Characters { 1 } else { size.clamp(1, self.alignment) };
            let mask = unit - 1;
            return Ok(Some(Field { kind, size, gap: (unit - (offset & mask)) & mask }));
        }
        Ok(None)
    }

    fn configure(&mut self, lua: &Lua, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.number_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return Err(Error::new(format!("alignment {other} is not a power of 2"))),
            },
            _ => {
                let reason = format!("invalid format option '{}'", char::from(option));
                return Err(lua.bad_argument(1, &reason));
            }
        }
        Ok(())
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let mut number = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            self.rest = rest;
            number = Some(10 * number.unwrap_or(0) + usize::from(digit - b'0'));
            if number > Some(i32::MAX as usize) {
                return Err(Error::new("integral size overflow"));
            }
        }
        Ok(number.unwrap_or(default))
    }

    /// Converts from or to little-endian.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

fn pack(lua: &mut Lua) -> Result<usize> {
    let mut format = Format::new(lua)?;
    // Redis reports a missing argument as nil.
    lua.push_nil()?;
    lua.keep_as_arguments()?;
    let mut out = Buffer::new(lua);
    let mut position = 1;
    while let Some(Field { kind, size, gap }) = format.next(lua, out.bytes().len())? {
        let mut bytes = [0; INTEGER_BYTES_MAX];
        out.add(lua, &bytes[..gap])?;
        position += i32::from(kind != Kind::Padding);
        let bits = match kind {
            Kind::Padding => 0,
            Kind::Float => (lua.number(position)? as f32).to_bits().into(),
            Kind::Double => lua.number(position)?.to_bits(),
            Kind::Signed | Kind::Unsigned => match lua.number(position)? {
                number if number < 0.0 => truncate(number) as u64,
                number => number as u128 as u64,
            },
            Kind::Characters | Kind::String => {
                let text = lua.string(position)?;
                if text.len() < size {
                    return Err(lua.bad_argument(position + 1, "string too short"));
                }
                out.add(lua, if size == 0 { text } else { &text[..size] })?;
                if kind == Kind::String {
                    out.add(lua, &[0])?;
                }
                continue;
            }
        };
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        format.reorder(&mut bytes[..size]);
        out.add(lua, &bytes[..size])?;
    }
    one(lua.push_string(out.bytes()))
}

fn unpack(lua: &mut Lua) -> Result<usize> {
    let mut format = Format::new(lua)?;
    let data = lua.string(2)?;
    let mut offset = match lua.integer_or(3, 1)? {
        position @ 1.. => position as usize - 1,
        _ => return Err(lua.bad_argument(3, "offset must be 1 or greater")),
    };
    let too_short = |lua: &Lua| lua.bad_argument(2, "data string too short");
    while let Some(Field { kind, mut size, gap }) = format.next(lua, offset)? {
        offset += gap;
        let rest = data.get(offset..).ok_or_else(|| too_short(lua))?;
        if kind == Kind::String {
            let end = memchr::memchr(0, rest);
            size = 1 + end.ok_or_else(|| Error::new("unfinished string in data"))?;
        } else if kind == Kind::Characters && size == 0 {
            size = pop_size(lua)?;
        }
        let bytes = rest.get(..size).ok_or_else(|| too_short(lua))?;
        match kind {
            Kind::Padding => {}
            Kind::Characters => lua.push_string(bytes)?,
            Kind::String => lua.push_string(&bytes[..size - 1])?,
            _ => lua.push_number(number(&format, kind, bytes))?,
        }
        offset += size;
    }
    lua.push_number((offset + 1) as f64)?;
    Ok((lua.height() - lua.argument_count()) as usize)
}

/// Takes the previous result as the size of `c0`.
fn pop_size(lua: &mut Lua) -> Result<usize> {
    let has_result = lua.height() > lua.argument_count();
    let (true, Some(size)) = (has_result, lua.parse_number(TOP)) else {
        return Err(Error::new("format 'c0' needs a previous size"));
    };
    lua.pop(1);
    Ok(usize::try_from(truncate(size)).unwrap_or(usize::MAX))
}

fn number(format: &Format, kind: Kind, field: &[u8]) -> f64 {
    let mut bytes = [0; INTEGER_BYTES_MAX];
    bytes[..field.len()].copy_from_slice(field);
    format.reorder(&mut bytes[..field.len()]);
    let bits = u64::from_le_bytes(std::array::from_fn(|index| bytes[index]));
    let unused_bits = 64 - 8 * field.len().clamp(1, 8);
    match kind {
        Kind::Float => f32::from_bits(bits as u32).into(),
        Kind::Double => f64::from_bits(bits),
        Kind::Signed => ((bits << unused_bits) as i64 >> unused_bits) as f64,
        _ => bits as f64,
    }
}

fn size(lua: &mut Lua) -> Result<usize> {
    let mut format = Format::new(lua)?;
    let mut total = 0;
    while let Some(Field { kind, size, gap }) = format.next(lua, total)? {
        match (kind, size) {
            (Kind::String, _) => return Err(lua.bad_argument(1, "option 's' has no fixed size")),
            (Kind::Characters, 0) => {
                return Err(lua.bad_argument(1, "option 'c0' has no fixed size"));
            }
            _ => total += gap + size,
        }
    }
    one(lua.push_number(total as f64))
}
