//! Scores as text, and as bytes that sort like the numbers.

pub(super) const SCORE_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// Refuses NaN, and numbers that would be rounded to infinity or zero.
pub(crate) fn parse_score(text: &[u8]) -> Option<f64> {
    let score = parse_bound(text)?;
    let mut mantissa = text.iter().take_while(|byte| !b"eE".contains(byte));
    let is_extreme = score == 0.0 || score.is_infinite();
    let is_rounded = is_extreme && mantissa.any(|byte| (b'1'..=b'9').contains(byte));
    if is_rounded || text.is_empty() { None } else { Some(score) }
}

/// The end of a range may be rounded, and an empty one is zero.
pub(crate) fn parse_bound(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let score: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    if score.is_nan() { None } else { Some(score) }
}

/// Negative zero becomes zero, because the two are equal.
pub(super) fn encode(score: f64) -> [u8; SCORE_BYTES] {
    let bits = if score < 0.0 { !score.to_bits() } else { score.to_bits() | SIGN };
    bits.to_be_bytes()
}

/// Reads the score at the start of `bytes`.
pub(super) fn decode(bytes: &[u8]) -> Option<f64> {
    let bits = u64::from_be_bytes(*bytes.first_chunk()?);
    let score = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN });
    if score.is_nan() { None } else { Some(score) }
}
