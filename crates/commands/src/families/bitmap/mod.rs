//! Commands on the bits of a string. Bit 0 is the highest bit of the first byte.

mod field;

use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::error_kind::THE_LIMIT_IS;
use crate::events::EventRule;
use crate::table::{Keys, ONE, commands};
use crate::{Context, Lifetime, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::parse_integer;
use std::ops::Range;

/// That of Redis. Writes are also limited by the size of a value.
const OFFSET_MAX: i64 = u32::MAX as i64;
/// For [`Context::charge`].
const BYTES_PER_UNIT: usize = 32;

commands! {
    "bitmap" {
        "getbit", 3, ONE, [READ_ONLY, FAST, READS_PART], "key offset",
            "Returns a bit", Run(getbit);
        "setbit", 4, ONE, [WRITE, DENY_OOM], "key offset 0|1",
            "Sets a bit and returns the old one", Run(setbit);
        "bitcount", -2, ONE, [READ_ONLY, READS_PART], "key [start [end [BYTE|BIT]]]",
            "Counts the bits that are set", Run(bitcount);
        "bitpos", -3, ONE, [READ_ONLY, READS_PART], "key 0|1 [start [end [BYTE|BIT]]]",
            "Finds the first bit that is clear or set", Run(bitpos);
        "bitop", -4, Keys::range(2, -1, 1), [WRITE, DENY_OOM], "AND|OR|XOR|NOT destination key...",
            "Combines strings bit by bit", Run(bitop),
            event: EventRule::Stores("set");
        "bitfield", -2, ONE, [WRITE, DENY_OOM],
            "key [GET type offset] [SET|INCRBY type offset number] [OVERFLOW WRAP|SAT|FAIL]...",
            "Reads and changes integers of any width", Run(field::bitfield),
            event: EventRule::Edits("setbit");
        "bitfield_ro", -2, ONE, [READ_ONLY, FAST, READS_PART], "key [GET type offset]...",
            "Reads integers of any width", Run(field::bitfield);
    }
}

/// `word` counts in steps of `step` bits.
fn parse_offset(word: &[u8], step: usize) -> Result<usize, Value> {
    match parse_integer(word).and_then(|count| count.checked_mul(step as i64)) {
        Some(offset @ 0..=OFFSET_MAX) => Ok(offset as usize),
        _ => Err(Value::error("bit offset is not an integer or out of range")),
    }
}

/// Bits after the end are clear.
fn bit(bytes: &[u8], offset: usize) -> bool {
    bytes.get(offset / 8).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

fn set_bit(bytes: &mut [u8], offset: usize, is_set: bool) {
    if bit(bytes, offset) != is_set {
        bytes[offset / 8] ^= 0x80 >> (offset % 8);
    }
}

/// Lets `change` edit the value, padded to at least `bits`. Stores it if it then differs.
fn edit<T>(
    cx: &mut Context,
    arguments: &Arguments,
    bits: usize,
    change: impl FnOnce(&mut [u8]) -> T,
) -> Result<T, Stop> {
    let key = arguments.key()?;
    let old = cx.string(&key)?.unwrap_or_default();
    let mut new = padded_copy(cx, &old, bits)?;
    let result = change(&mut new);
    if new != old {
        cx.store_string(&key, new.into(), Lifetime::Keep)?;
    }
    Ok(result)
}

fn padded_copy(cx: &mut Context, old: &[u8], bits: usize) -> Result<Vec<u8>, Stop> {
    let length = bits.div_ceil(8).max(old.len());
    let limit = cx.limits().value_bytes_max;
    if length > limit {
        return Err(Stop::error(format_args!(
            "bit offset is out of range: the value would have {length} bytes, and {THE_LIMIT_IS} \
             {limit} (--value-bytes-max)"
        )));
    }
    cx.charge(length / BYTES_PER_UNIT)?;
    let mut new = Vec::with_capacity(length);
    new.extend_from_slice(old);
    new.resize(length, 0);
    Ok(new)
}

fn getbit(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let offset = parse_offset(&arguments.words[1], 1)?;
    let value = cx.string(&arguments.key()?)?.unwrap_or_default();
    Ok(Value::Integer(bit(&value, offset).into()))
}

fn setbit(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let offset = parse_offset(&arguments.words[1], 1)?;
    let Some(new @ 0..=1) = parse_integer(&arguments.words[2]) else {
        return Err(Stop::error("bit is not an integer or out of range"));
    };
    let key = arguments.key()?;
    let old = cx.string(&key)?.unwrap_or_default();
    let was_set = bit(&old, offset);
    let mut value = padded_copy(cx, &old, offset + 1)?;
    if was_set != (new == 1) || value.len() > old.len() {
        set_bit(&mut value, offset, new == 1);
        cx.store_string(&key, value.into(), Lifetime::Keep)?;
    }
    Ok(Value::Integer(was_set.into()))
}

/// `start end BYTE|BIT`. Negative positions count from the end.
struct Span {
    start: i64,
    end: Option<i64>,
    unit_bits: usize,
}

impl Span {
    fn parse(words: &[Bytes]) -> Result<Span, Value> {
        if words.len() > 3 {
            return Err(syntax_error());
        }
        let start = words.first().map_or(Ok(0), |word| integer(word))?;
        let unit_bits = match words.get(2) {
            Some(unit) if is(unit, "bit") => 1,
            Some(unit) if !is(unit, "byte") => return Err(syntax_error()),
            _ => 8,
        };
        Ok(Span { start, end: words.get(1).map(|word| integer(word)).transpose()?, unit_bits })
    }

    fn bits(&self, value: &[u8]) -> Range<usize> {
        let length = value.len() * 8 / self.unit_bits;
        let resolve = |at: i64| if at < 0 { (at + length as i64).max(0) } else { at } as usize;
        let end = (resolve(self.end.unwrap_or(-1)) + 1).min(length);
        resolve(self.start).min(end) * self.unit_bits..end * self.unit_bits
    }
}

fn bitcount(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let span = Span::parse(&arguments.words[1..])?;
    let value = cx.string(&arguments.key()?)?.unwrap_or_default();
    if span.end.is_some_and(|end| end < span.start && span.start < 0) {
        return Ok(Value::Integer(0));
    }
    let bits = span.bits(&value);
    let bytes = bits.start / 8..bits.end.div_ceil(8);
    cx.charge(bytes.len() / BYTES_PER_UNIT)?;
    let margins = (bytes.start * 8..bits.start).chain(bits.end..bytes.end * 8);
    let outside = margins.filter(|offset| bit(&value, *offset)).count();
    let all: u32 = value[bytes].iter().map(|byte| byte.count_ones()).sum();
    Ok(Value::Integer(i64::from(all) - outside as i64))
}

fn bitpos(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let seeks_set = match integer(&arguments.words[1])? {
        bit @ 0..=1 => bit == 1,
        _ => return Err(Stop::error("The bit argument must be 1 or 0.")),
    };
    let span = Span::parse(&arguments.words[2..])?;
    let Some(value) = cx.string(&arguments.key()?)? else {
        return Ok(Value::Integer(if seeks_set { -1 } else { 0 }));
    };
    let bits = span.bits(&value);
    cx.charge(bits.len() / 8 / BYTES_PER_UNIT)?;
    let skipped = if seeks_set { 0 } else { 0xff };
    let found = (bits.start / 8..bits.end.div_ceil(8))
        .filter(|at| value[*at] != skipped)
        .flat_map(|at| at * 8..at * 8 + 8)
        .find(|offset| bits.contains(offset) && bit(&value, *offset) == seeks_set);
    Ok(Value::Integer(match found {
        Some(offset) => offset as i64,
        None if !seeks_set && span.end.is_none() && !bits.is_empty() => bits.end as i64,
        None => -1,
    }))
}

fn bitop(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let sources = &arguments.words[2..];
    let mut result = match &arguments.words[0] {
        name if is(name, "and") => combine(cx, arguments, |a, b| a & b)?,
        name if is(name, "or") => combine(cx, arguments, |a, b| a | b)?,
        name if is(name, "xor") => combine(cx, arguments, |a, b| a ^ b)?,
        name if is(name, "not") && sources.len() == 1 => {
            combine(cx, arguments, |a, _| a)?.into_iter().map(|byte| !byte).collect()
        }
        name if is(name, "not") => {
            return Err(Stop::error("BITOP NOT must be called with a single source key."));
        }
        _ => return Err(syntax_error().into()),
    };
    result.shrink_to_fit();
    let length = result.len();
    let destination = arguments.key_at(1)?;
    if result.is_empty() {
        cx.delete(&destination)?;
    } else {
        cx.store_string(&destination, result.into(), Lifetime::Clear)?;
    }
    Ok(Value::Integer(length as i64))
}

/// Folds the sources of `BITOP`. Shorter ones are padded with zeros.
fn combine(
    cx: &mut Context,
    arguments: &Arguments,
    operator: impl Fn(u8, u8) -> u8,
) -> Result<Vec<u8>, Stop> {
    let mut result = cx.string(&arguments.key_at(2)?)?.unwrap_or_default().to_vec();
    cx.charge(result.len() / BYTES_PER_UNIT)?;
    for word in &arguments.words[3..] {
        let source = cx.string(&arguments.key_of(word)?)?.unwrap_or_default();
        result.resize(result.len().max(source.len()), 0);
        cx.charge(result.len() / BYTES_PER_UNIT)?;
        for (byte, other) in result.iter_mut().zip(&source) {
            *byte = operator(*byte, *other);
        }
        for byte in &mut result[source.len()..] {
            *byte = operator(*byte, 0);
        }
    }
    Ok(result)
}
