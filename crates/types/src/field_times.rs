//! What the state machine knows about the deadlines of a hash's fields (decision 73).

use crate::{Pages, Tag, Timestamp, ValueType};
use std::num::NonZeroU64;

/// Two times that follow the format in the head of a hash with deadlines. Other values have none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FieldTimes {
    due: Option<NonZeroU64>,
    end: Option<NonZeroU64>,
}

impl FieldTimes {
    pub const NONE: FieldTimes = FieldTimes { due: None, end: None };
    pub const BYTES: usize = 16;
    /// The format of such a head.
    pub const HEAD_FORMAT: u8 = 3;
    /// The same while its index has stale entries.
    pub const STALE_HEAD_FORMAT: u8 = 4;

    pub fn new(due: Timestamp, end: Option<Timestamp>) -> FieldTimes {
        let stored = |time: Timestamp| NonZeroU64::new(time.0.max(1));
        FieldTimes { due: stored(due), end: end.and_then(stored) }
    }

    #[inline]
    pub fn of(tag: Tag, value: &[u8]) -> FieldTimes {
        if tag.value_type != ValueType::Hash {
            return FieldTimes::NONE;
        }
        let start = if tag.has_pages { Pages::BYTES } else { 0 };
        let Some([Self::HEAD_FORMAT | Self::STALE_HEAD_FORMAT, rest @ ..]) = value.get(start..)
        else {
            return FieldTimes::NONE;
        };
        let ([due, end, ..], _) = rest.as_chunks() else { return FieldTimes::NONE };
        let [due, end] = [due, end].map(|bytes| NonZeroU64::new(u64::from_le_bytes(*bytes)));
        FieldTimes { due, end }
    }

    pub fn encode(self) -> [u8; FieldTimes::BYTES] {
        let mut bytes = [0; FieldTimes::BYTES];
        bytes[..8].copy_from_slice(&self.due.map_or(0, NonZeroU64::get).to_le_bytes());
        bytes[8..].copy_from_slice(&self.end.map_or(0, NonZeroU64::get).to_le_bytes());
        bytes
    }

    /// When an executor has to remove fields, or free their space. Each such head has this time.
    #[inline]
    pub fn due(self) -> Option<Timestamp> {
        self.due.map(|ms| Timestamp(ms.get()))
    }

    /// The last deadline, if all fields have one. The key expires with it.
    #[inline]
    pub fn end(self) -> Option<Timestamp> {
        self.end.map(|ms| Timestamp(ms.get()))
    }
}
