//! Ids of entries, and their forms in arguments.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_api::redis::Value;
use std::fmt;

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize,
)]
pub struct StreamId {
    pub ms: u64,
    pub sequence: u64,
}

impl StreamId {
    /// No entry has it.
    pub const ZERO: StreamId = StreamId { ms: 0, sequence: 0 };
    pub const MAX: StreamId = StreamId { ms: u64::MAX, sequence: u64::MAX };

    /// `5-1`, or `5` for `5-0`.
    pub fn parse(word: &[u8]) -> Option<StreamId> {
        StreamId::parse_or(word, 0)
    }

    pub(super) fn argument(word: &[u8]) -> Result<StreamId, Value> {
        StreamId::parse(word).ok_or_else(invalid_id)
    }

    /// Also accepts `-` and `+`. `sequence` completes an id that has none.
    pub(super) fn bound(word: &[u8], sequence: u64) -> Result<StreamId, Value> {
        match word {
            b"-" => Ok(StreamId::ZERO),
            b"+" => Ok(StreamId::MAX),
            _ => StreamId::parse_or(word, sequence).ok_or_else(invalid_id),
        }
    }

    /// The first id of a range. `(` excludes the given one.
    pub(super) fn start(word: &[u8]) -> Result<StreamId, Value> {
        let Some(word) = word.strip_prefix(b"(") else { return StreamId::bound(word, 0) };
        let excluded = StreamId::argument(word)?;
        excluded.next().ok_or_else(|| Value::error("invalid start ID for the interval"))
    }

    /// The last id of a range.
    pub(super) fn end(word: &[u8]) -> Result<StreamId, Value> {
        let Some(word) = word.strip_prefix(b"(") else { return StreamId::bound(word, u64::MAX) };
        let excluded = StreamId::parse_or(word, u64::MAX).ok_or_else(invalid_id)?;
        let previous = excluded.number().checked_sub(1).map(StreamId::from_number);
        previous.ok_or_else(|| Value::error("invalid end ID for the interval"))
    }

    pub(crate) fn next(self) -> Option<StreamId> {
        self.number().checked_add(1).map(StreamId::from_number)
    }

    /// These bytes sort like the ids.
    pub(super) fn to_key(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }

    /// The id at the end of a key of a tree.
    pub(super) fn from_key(key: &[u8]) -> Option<StreamId> {
        Some(StreamId::from_number(u128::from_be_bytes(*key.last_chunk()?)))
    }

    fn parse_or(word: &[u8], sequence: u64) -> Option<StreamId> {
        let text = std::str::from_utf8(word).ok()?;
        Some(match text.split_once('-') {
            Some((ms, given)) => StreamId { ms: ms.parse().ok()?, sequence: given.parse().ok()? },
            None => StreamId { ms: text.parse().ok()?, sequence },
        })
    }

    fn number(self) -> u128 {
        (u128::from(self.ms) << 64) | u128::from(self.sequence)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, sequence: number as u64 }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{}-{}", self.ms, self.sequence)
    }
}

/// The id that `XADD` asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewId {
    /// `*`
    Automatic,
    /// `5-*`
    InMillisecond(u64),
    Exact(StreamId),
}

impl NewId {
    pub(super) fn parse(word: &[u8]) -> Result<NewId, Value> {
        match word {
            b"*" => Ok(NewId::Automatic),
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => {
                Ok(NewId::InMillisecond(StreamId::argument(ms)?.ms))
            }
            _ => StreamId::argument(word).map(NewId::Exact),
        }
    }

    /// The result is above `last`, whatever the clock shows.
    pub(super) fn choose(self, last: StreamId, now_ms: u64) -> Result<StreamId, Value> {
        let lowest = last.next().ok_or_else(|| {
            Value::error("The stream has exhausted the last possible ID, unable to add more items")
        })?;
        let from = |ms| lowest.max(StreamId { ms, sequence: 0 });
        match self {
            NewId::Automatic => Ok(from(now_ms)),
            NewId::InMillisecond(ms) if ms >= lowest.ms => Ok(from(ms)),
            NewId::Exact(id) if id >= lowest => Ok(id),
            _ => Err(Value::error(
                "The ID specified in XADD is equal or smaller than the target stream top item",
            )),
        }
    }
}

fn invalid_id() -> Value {
    Value::error("Invalid stream ID specified as stream command argument")
}
