//! The metadata of a key. Rows store it, and migrations send it.

use crate::{FieldTimes, Tag, Timestamp, Version};
use borsh::{BorshDeserialize, BorshSerialize};

/// Longer values are stored in chunk rows.
pub const INLINE_VALUE_BYTES_MAX: usize = 16 << 10;
/// Length of each chunk except the last.
pub const CHUNK_BYTES: usize = 64 << 10;

/// The content of a key row without an inline value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeyHead {
    #[borsh(serialize_with = "Version::write_short", deserialize_with = "Version::read_short")]
    pub version: Version,
    pub tag: Tag,
    /// The length of the value.
    pub value_bytes: u32,
    /// The number of chunk rows; 0: the value is inline.
    pub chunks: u32,
    /// The sum of the differences between its version and those of its chunks, which wraps. It
    /// shows that they belong to it. A migration writes all chunks again, so it does not send this.
    #[borsh(skip)]
    pub chunk_ages: u32,
    /// The key expires when the shard's clock reaches this time.
    pub deadline: Option<Timestamp>,
    /// They come from the inline value, so a migration does not send them.
    #[borsh(skip)]
    pub fields: FieldTimes,
}

impl KeyHead {
    #[inline]
    pub fn of_value(
        version: Version,
        tag: Tag,
        value: &[u8],
        deadline: Option<Timestamp>,
    ) -> KeyHead {
        let chunks = if value.len() > INLINE_VALUE_BYTES_MAX {
            value.len().div_ceil(CHUNK_BYTES) as u32
        } else {
            0
        };
        let fields = if chunks == 0 { FieldTimes::of(tag, value) } else { FieldTimes::NONE };
        let value_bytes = value.len() as u32;
        KeyHead { version, tag, value_bytes, chunks, chunk_ages: 0, deadline, fields }
    }

    /// When the key expires: at its own deadline, or with its last field.
    #[inline]
    pub fn end(&self) -> Option<Timestamp> {
        let Some(last) = self.fields.end() else { return self.deadline };
        Some(self.deadline.map_or(last, |deadline| deadline.min(last)))
    }

    /// When an executor has to purge its fields, unless the whole key has expired by then.
    #[inline]
    pub fn purge_time(&self) -> Option<Timestamp> {
        self.fields.due().filter(|due| self.end().is_none_or(|end| *due < end))
    }

    #[inline]
    pub fn is_expired(&self, clock: Timestamp) -> bool {
        self.end().is_some_and(|end| end <= clock)
    }
}
