//! `bit`: operations on 32 bits. Results are signed.

use super::Member::{self, Function};
use super::one;
use crate::vm::{Index, Lua, Result};

pub(super) const MEMBERS: &[Member] = &[
    Function("tobit", |lua| unary(lua, |bits| bits)),
    Function("bnot", |lua| unary(lua, |bits| !bits)),
    Function("bswap", |lua| unary(lua, u32::swap_bytes)),
    Function("band", |lua| fold(lua, |left, right| left & right)),
    Function("bor", |lua| fold(lua, |left, right| left | right)),
    Function("bxor", |lua| fold(lua, |left, right| left ^ right)),
    Function("lshift", |lua| shift(lua, |bits, count| bits << count)),
    Function("rshift", |lua| shift(lua, |bits, count| bits >> count)),
    Function("arshift", |lua| shift(lua, |bits, count| (bits as i32 >> count) as u32)),
    Function("rol", |lua| shift(lua, u32::rotate_left)),
    Function("ror", |lua| shift(lua, u32::rotate_right)),
    Function("tohex", tohex),
];

/// Rounds to the nearest integer, modulo 2^32. The sum has that integer in its lowest bits.
fn bits(lua: &Lua, position: Index) -> Result<u32> {
    Ok((lua.number(position)? + (3u64 << 51) as f64).to_bits() as u32)
}

fn result(lua: &mut Lua, bits: u32) -> Result<usize> {
    one(lua.push_number((bits as i32).into()))
}

fn unary(lua: &mut Lua, operation: fn(u32) -> u32) -> Result<usize> {
    result(lua, operation(bits(lua, 1)?))
}

fn shift(lua: &mut Lua, operation: fn(u32, u32) -> u32) -> Result<usize> {
    result(lua, operation(bits(lua, 1)?, bits(lua, 2)? % 32))
}

fn fold(lua: &mut Lua, operation: fn(u32, u32) -> u32) -> Result<usize> {
    let mut folded = bits(lua, 1)?;
    for position in (2..=lua.argument_count()).rev() {
        folded = operation(folded, bits(lua, position)?);
    }
    result(lua, folded)
}

/// A negative number of digits selects capitals.
fn tohex(lua: &mut Lua) -> Result<usize> {
    let number = bits(lua, 1)?;
    let digits = if lua.argument_count() < 2 { 8 } else { bits(lua, 2)? as i32 };
    let text = if digits < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    one(lua.push_string(&text[8 - digits.unsigned_abs().min(8) as usize..]))
}
