//! Commands on the bits of a string. Bit 0 is the highest bit of the first byte.

mod field;
mod span;

use crate::arguments::{Arguments, is, syntax_error};
use crate::events::EventRule;
use crate::table::{Keys, ONE, commands};
use crate::{Context, Lifetime, Stop};
use flotilla_api::redis::Value;
use flotilla_types::{BitField, OperationResult};
use span::Span;

/// For [`Context::charge`].
const BYTES_PER_UNIT: usize = 32;

commands! {
    "bitmap" {
        "getbit", 3, ONE, [READ_ONLY, FAST, READS_PART], "key offset",
            "Returns a bit", Parse(field::getbit);
        "setbit", 4, ONE, [WRITE, DENY_OOM], "key offset 0|1",
            "Sets a bit and returns the old one", Parse(field::setbit);
        "bitcount", -2, ONE, [READ_ONLY, READS_PART], "key [start [end [BYTE|BIT]]]",
            "Counts the bits that are set", Parse(span::bitcount);
        "bitpos", -3, ONE, [READ_ONLY, READS_PART], "key 0|1 [start [end [BYTE|BIT]]]",
            "Finds the first bit that is clear or set", Parse(span::bitpos);
        "bitop", -4, Keys::range(2, -1, 1), [WRITE, DENY_OOM], "AND|OR|XOR|NOT destination key...",
            "Combines strings bit by bit", Run(bitop),
            event: EventRule::Stores("set");
        "bitfield", -2, ONE, [WRITE, DENY_OOM],
            "key [GET type offset] [SET|INCRBY type offset number] [OVERFLOW WRAP|SAT|FAIL]...",
            "Reads and changes integers of any width", Parse(field::bitfield);
        "bitfield_ro", -2, ONE, [READ_ONLY, FAST, READS_PART], "key [GET type offset]...",
            "Reads integers of any width", Parse(field::bitfield);
    }
}

/// How the reply follows from the ranges of the string that a command has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BitReply {
    /// The number of a single field.
    Bit(BitField),
    Fields(Vec<BitField>),
    Count(Span),
    /// Whether it seeks a bit that is set.
    Position(Span, bool),
}

impl BitReply {
    pub(crate) fn of(&self, results: &[OperationResult]) -> Value {
        match self {
            BitReply::Bit(bit) => field::numbers(&[*bit], results).remove(0),
            BitReply::Fields(fields) => Value::Array(field::numbers(fields, results)),
            BitReply::Count(span) => Value::Integer(span.count(results)),
            BitReply::Position(span, seeks_set) => Value::Integer(span.find(*seeks_set, results)),
        }
    }
}

fn bytes_of(result: &OperationResult) -> &[u8] {
    if let OperationResult::Value { value, .. } = result { value } else { &[] }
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
