//! The arguments of pops. A blocking pop makes one try here; the client's node does the waiting.

use super::{at_least, key_count};
use crate::arguments::{Arguments, is, syntax_error};
use crate::collections::{parse_bound, parse_score};
use crate::tree::Direction;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::float;
use std::time::Duration;

/// The arguments of `LMPOP` and `ZMPOP`.
pub(crate) struct MultiPop<'a> {
    pub(crate) keys: &'a [Bytes],
    pub(crate) end: Direction,
    pub(crate) count: u64,
}

/// The names of the first and the last end of a type.
#[derive(Clone, Copy)]
pub(crate) struct Ends(pub(crate) &'static str, pub(crate) &'static str);

impl Ends {
    /// Returns the direction that starts at the named end.
    pub(crate) fn parse(self, word: &[u8]) -> Result<Direction, Value> {
        match self {
            Ends(first, _) if is(word, first) => Ok(Direction::Forward),
            Ends(_, last) if is(word, last) => Ok(Direction::Backward),
            _ => Err(syntax_error()),
        }
    }
}

impl MultiPop<'_> {
    /// `words` begin with the number of keys.
    pub(crate) fn parse(words: &[Bytes], ends: Ends) -> Result<MultiPop<'_>, Value> {
        let parts = words[1..].split_at_checked(key_count(&words[0])?);
        let Some((keys, [end, options @ ..])) = parts else { return Err(syntax_error()) };
        let end = ends.parse(end)?;
        let (count, rest) = match options {
            [option, count, rest @ ..] if is(option, "count") => {
                (at_least(1, count, "count should be greater than 0")?, rest)
            }
            _ => (1, options),
        };
        if rest.is_empty() { Ok(MultiPop { keys, end, count }) } else { Err(syntax_error()) }
    }
}

/// Parses the optional count after the key.
pub(crate) fn pop_count(words: &[Bytes]) -> Result<Option<u64>, Value> {
    match words {
        [_] => Ok(None),
        [_, count] => at_least(0, count, "value is out of range, must be positive").map(Some),
        _ => Err(syntax_error()),
    }
}

/// Parses a timeout in seconds. `None` means that there is none.
pub(crate) fn parse_timeout(arguments: &Arguments, word: &[u8]) -> Result<Option<Duration>, Value> {
    // Redis reads a long double here, which may also be hexadecimal.
    let long_double = || parse_bound(float::add(b"0", word).ok()?.as_bytes());
    let Some(seconds) = parse_score(word).or_else(long_double) else {
        return Err(Value::error("timeout is not a float or out of range"));
    };
    let millis = (seconds * 1000.0).ceil() as i64;
    match millis {
        ..0 => Err(Value::error("timeout is negative")),
        0 => Ok(None),
        _ if millis.checked_add_unsigned(arguments.limits.now.0).is_none() => {
            Err(Value::error("timeout is out of range"))
        }
        _ => Ok(Some(Duration::from_millis(millis as u64))),
    }
}
