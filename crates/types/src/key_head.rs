//! The metadata of a key. Rows store it, and migrations send it.

use crate::{Tag, Timestamp, Version};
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
    /// The key expires when the shard's clock reaches this time.
    pub deadline: Option<Timestamp>,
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
        KeyHead { version, tag, value_bytes: value.len() as u32, chunks, deadline }
    }

    #[inline]
    pub fn is_expired(&self, clock: Timestamp) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= clock)
    }
}
