//! The limit that operators set for moving replicas.

use flotilla_types::ByteSize;

/// The lowest limit in bytes per second. Below it, replacing the replicas of a lost node takes days.
pub const MOVE_RATE_MIN: ByteSize = ByteSize(64 << 10);

/// Parses bytes per second, such as `64MiB`. `0` means no limit.
///
/// # Errors
/// If the unit is missing or the rate is below [`MOVE_RATE_MIN`].
pub fn parse_move_rate(text: &str) -> Result<ByteSize, String> {
    let has_unit = text.ends_with('B');
    let rate =
        text.parse().ok().filter(|rate| *rate == ByteSize(0) || has_unit && *rate >= MOVE_RATE_MIN);
    rate.ok_or_else(|| format!("expected bytes per second with a unit, such as 10MiB, at least {MOVE_RATE_MIN}; 0 means no limit"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_rate_requires_unit_and_minimum() {
        assert_eq!(parse_move_rate("10MiB"), Ok(ByteSize(10 << 20)));
        assert_eq!(parse_move_rate("0"), Ok(ByteSize(0)));
        for invalid in ["10", "10485760", "10KiB", "63KiB", "", "MiB", "10MB"] {
            assert!(
                parse_move_rate(invalid).expect_err(invalid).contains("such as 10MiB"),
                "{invalid}"
            );
        }
    }
}
