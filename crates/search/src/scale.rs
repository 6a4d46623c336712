//! Shrinks segments, pages and steps, so that a test needs only a few keys for many of each.

use borsh::{BorshDeserialize, BorshSerialize};

/// All sizes are halved this many times. Real nodes have 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Scale(pub u8);

impl Scale {
    /// A segment has 8 entries, and a step reads one key.
    pub const SMALLEST: Scale = Scale(13);

    pub(crate) fn of(self, size: usize) -> usize {
        (size >> self.0.min(Scale::SMALLEST.0)).max(2)
    }
}
