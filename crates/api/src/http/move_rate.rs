//! The limit that operators set for moving replicas.

use flotilla_types::ByteSize;

/// Lower limits get a warning: replacing the replicas of a lost node would take days.
pub const MOVE_RATE_MIN: ByteSize = ByteSize(64 << 10);

/// Parses bytes per second, such as `64MiB` or `1048576`. `0` means no limit.
///
/// # Errors
/// If the text is not a size.
pub fn parse_move_rate(text: &str) -> Result<ByteSize, String> {
    let expected = "expected bytes per second, such as 10MiB; 0 means no limit";
    text.parse().map_err(|_| expected.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_rate_is_any_size() {
        for (text, bytes) in [("10MiB", 10 << 20), ("1000", 1_000), ("32KiB", 32 << 10), ("0", 0)] {
            assert_eq!(parse_move_rate(text), Ok(ByteSize(bytes)));
        }
        for invalid in ["", "MiB", "10MB", "-1"] {
            assert!(parse_move_rate(invalid).expect_err(invalid).contains("such as 10MiB"));
        }
    }
}
