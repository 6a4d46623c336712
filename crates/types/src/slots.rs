//! Ranges of hash slots. Each shard owns one.

use crate::{Key, SLOT_COUNT, Slot};
use borsh::{BorshDeserialize, BorshSerialize};
use std::fmt;

/// From `start` up to, but not including, `end`.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct Slots {
    pub start: u16,
    pub end: u16,
}

impl Slots {
    pub const ALL: Slots = Slots { start: 0, end: SLOT_COUNT as u16 };
    pub const NONE: Slots = Slots { start: 0, end: 0 };

    pub fn only(slot: Slot) -> Slots {
        Slots { start: slot.0, end: slot.0 + 1 }
    }

    pub fn width(self) -> u32 {
        self.end.saturating_sub(self.start).into()
    }

    pub fn is_empty(self) -> bool {
        self.start >= self.end
    }

    /// The first and the last slot.
    pub fn bounds(self) -> [u16; 2] {
        [self.start, self.end.saturating_sub(1)]
    }

    pub fn contains(self, slot: Slot) -> bool {
        (self.start..self.end).contains(&slot.0)
    }

    pub fn has_key(self, key: &Key) -> bool {
        self.contains(key.slot())
    }

    pub fn covers(self, other: Slots) -> bool {
        other.is_empty() || (self.start <= other.start && other.end <= self.end)
    }

    pub fn intersection(self, other: Slots) -> Option<Slots> {
        Some(Slots { start: self.start.max(other.start), end: self.end.min(other.end) })
            .filter(|common| !common.is_empty())
    }

    pub fn adjoins(self, other: Slots) -> bool {
        !self.is_empty()
            && !other.is_empty()
            && (self.end == other.start || other.end == self.start)
    }

    /// Adds an adjoining range.
    #[must_use]
    pub fn with(self, other: Slots) -> Slots {
        if self.is_empty() {
            other
        } else {
            Slots { start: self.start.min(other.start), end: self.end.max(other.end) }
        }
    }

    /// What is left if `last` and all later slots go.
    #[must_use]
    pub fn before(self, last: Slots) -> Slots {
        self.intersection(Slots { start: 0, end: last.start }).unwrap_or(Slots::NONE)
    }
}

impl fmt::Display for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, last] = self.bounds();
        write!(f, "{first}-{last}")
    }
}
