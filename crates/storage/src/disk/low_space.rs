//! When a disk counts as low. The node then refuses puts, and merges plan with the same limit.

/// Enough for two segments of the log and a checkpoint. On a small file system, the reserve is an
/// eighth of it.
pub const RESERVE_BYTES: u64 = 256 << 20;

pub fn reserve_of(total: u64) -> u64 {
    RESERVE_BYTES.min(total / 8)
}

/// The space stays low until slightly more than the reserve is free.
pub fn is_low(free: u64, total: u64, was_low: bool) -> bool {
    let reserve = reserve_of(total);
    free < if was_low { reserve + reserve / 8 } else { reserve }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_low_until_more_than_reserve_is_free() {
        const MIB: u64 = 1 << 20;
        let large = 100 << 30;
        assert!(!is_low(256 * MIB, large, false) && is_low(255 * MIB, large, false));
        assert!(is_low(280 * MIB, large, true) && !is_low(288 * MIB, large, true));
        assert!(!is_low(32 * MIB, 256 * MIB, false) && is_low(31 * MIB, 256 * MIB, false));
    }
}
