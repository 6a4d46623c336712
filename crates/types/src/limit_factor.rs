//! Raises the limits of a shard that has more than a sixth of the slots (decision 107).

use crate::{SLOT_COUNT, Slots};

/// The limits for each shard are chosen for a cluster with this many.
const USUAL_SHARDS: u8 = 6;

/// The number of usual shards whose slots a shard has, rounded up. So fewer than six shards
/// together have the limits of six, and many shards need no more memory for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitFactor(u8);

impl LimitFactor {
    pub const ONE: LimitFactor = LimitFactor(1);

    pub fn of(slots: Slots) -> LimitFactor {
        // Some of six even shards have one slot more than the others.
        let width = slots.width().min(SLOT_COUNT).saturating_sub(1);
        LimitFactor((width * u32::from(USUAL_SHARDS)).div_ceil(SLOT_COUNT).max(1) as u8)
    }

    pub fn from_byte(byte: u8) -> Option<LimitFactor> {
        (1..=USUAL_SHARDS).contains(&byte).then_some(LimitFactor(byte))
    }

    pub fn to_byte(self) -> u8 {
        self.0
    }

    pub fn times(self, usual_limit: usize) -> usize {
        usize::from(self.0) * usual_limit
    }
}

impl Default for LimitFactor {
    fn default() -> LimitFactor {
        LimitFactor::ONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_shards_together_have_the_limits_of_six() {
        let factors = [1, 2, 3, 4, 5, 6, 7, SLOT_COUNT].map(|shards| {
            LimitFactor::of(Slots { start: 0, end: SLOT_COUNT.div_ceil(shards) as u16 }).times(1)
        });
        assert_eq!(factors, [6, 3, 2, 2, 2, 1, 1, 1]);
        assert_eq!(LimitFactor::of(Slots::NONE), LimitFactor::ONE);
    }
}
