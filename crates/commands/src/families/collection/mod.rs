//! Arguments and replies that the commands of hashes, lists, sets and sorted sets share.

pub(crate) mod pop;
pub(super) mod random;
pub(super) mod scan;

use crate::Context;
use crate::arguments::{Arguments, integer};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_types::parse_integer;
use std::ops::Range;

/// The first and the last index of a range. A negative one counts from the end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Indexes {
    first: i64,
    last: i64,
}

impl Indexes {
    pub(super) fn parse(first: &[u8], last: &[u8]) -> Result<Indexes, Value> {
        Ok(Indexes { first: integer(first)?, last: integer(last)? })
    }

    pub(super) fn ranks(self, length: u64) -> Range<u64> {
        let end = rank(self.last, length).map_or(0, |last| length.min(last + 1));
        rank(self.first, length).unwrap_or(0).min(end)..end
    }
}

/// Returns `None` for an index before the start. The rank may be after the end.
pub(super) fn rank(index: i64, length: u64) -> Option<u64> {
    if index < 0 { length.checked_add_signed(index) } else { Some(index as u64) }
}

/// Parses an integer of at least `min`.
pub(super) fn at_least(min: u64, word: &[u8], error: &str) -> Result<u64, Value> {
    let number = parse_integer(word).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= min).ok_or_else(|| Value::error(error))
}

/// Parses a limit for which 0 means none.
pub(super) fn limit(word: &[u8], option: &str) -> Result<u64, Value> {
    let limit = at_least(0, word, &format!("{option} can't be negative"))?;
    Ok(if limit == 0 { u64::MAX } else { limit })
}

pub(super) fn key_count(word: &[u8]) -> Result<usize, Value> {
    let count = at_least(1, word, "numkeys should be greater than 0")?;
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// Parses a count whose sign selects a mode.
pub(super) fn signed_count(word: &[u8]) -> Result<i64, Value> {
    match integer(word)? {
        i64::MIN => Err(Value::error(format_args!(
            "value is out of range, value must between -{0} and {0}",
            i64::MAX
        ))),
        count => Ok(count),
    }
}

/// Fields, values, elements and members have the same limit as a string.
pub(super) fn check_sizes(arguments: &Arguments, words: &[Bytes]) -> Result<(), Value> {
    match words.iter().max_by_key(|word| word.len()) {
        Some(longest) => arguments.value(longest).map(drop),
        None => Ok(()),
    }
}

pub(super) fn number(number: impl Into<u64>) -> Value {
    Value::Integer(number.into() as i64)
}

pub(super) fn bulk_or_null(bytes: Option<Bytes>) -> Value {
    bytes.map_or(Value::Null, Value::Bulk)
}

pub(super) fn bulks(items: Vec<Bytes>) -> Vec<Value> {
    items.into_iter().map(Value::Bulk).collect()
}

/// An array of pairs in RESP3, and a flat one in RESP2.
pub(super) fn pairs(cx: &Context, pairs: impl Iterator<Item = [Value; 2]>) -> Value {
    Value::Array(match cx.protocol() {
        Protocol::Resp2 => pairs.flatten().collect(),
        Protocol::Resp3 => pairs.map(|pair| Value::Array(pair.into())).collect(),
    })
}
