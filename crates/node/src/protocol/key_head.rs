//! The metadata of a key. Rows store it, and migrations send it.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Timestamp, Version};

/// The content of a key row without an inline value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeyHead {
    pub version: Version,
    /// The length of the value.
    pub value_bytes: u32,
    /// The number of chunk rows; 0: the value is inline.
    pub chunks: u32,
    /// The key expires when the shard's clock reaches this time.
    pub deadline: Option<Timestamp>,
}
