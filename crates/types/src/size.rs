//! Byte sizes in settings and output.

use serde::de::{Deserialize, Deserializer, Error, Unexpected, Visitor};
use std::fmt;
use std::str::FromStr;

/// In files and flags: `"64MiB"`, `"1.5gib"`, `"100"`, or as in Kubernetes, `"2Gi"`, `".5Gi"`,
/// `"500M"` and `"1e9"`. In files, a number of bytes needs no quotes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u64);

const UNITS: [(&str, u64); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteSize, String> {
        let number = text.trim().trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = &text.trim()[number.len()..];
        let bytes = match number.split_once(['e', 'E']) {
            Some((number, exponent)) if unit.is_empty() => {
                power_of_ten(exponent).and_then(|factor| multiply(number, factor))
            }
            _ => factor_of(unit).and_then(|factor| multiply(number.trim(), factor)),
        };
        bytes.map(ByteSize).ok_or_else(|| {
            format!(
                "invalid size {text:?}: expected a number with B, KiB, MiB, GiB or TiB, such as \
                 64MiB or 1.5GiB"
            )
        })
    }
}

/// `GB` is refused, because it is a power of two in Redis, and a power of ten elsewhere.
fn factor_of(unit: &str) -> Option<u64> {
    let lower = unit.to_ascii_lowercase();
    let binary =
        ["", "ki", "mi", "gi", "ti", "pi"].iter().position(|name| *name == lower.trim_suffix('b'));
    let decimal = ["", "k", "M", "G", "T", "P"].iter().position(|name| *name == unit);
    binary.map(|power| 1 << (10 * power)).or(decimal.map(|power| 1_000_u64.pow(power as u32)))
}

fn power_of_ten(exponent: &str) -> Option<u64> {
    10_u64.checked_pow(exponent.parse().ok()?)
}

/// Rounds down to whole bytes. A fraction without a unit is probably a mistake.
fn multiply(number: &str, factor: u64) -> Option<u64> {
    let number = number.trim_prefix('+');
    let (whole, fraction) = number.split_once('.').filter(|_| factor > 1).unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let value = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<u64>().ok() };
    let denominator = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let part = u128::from(value(fraction)?) * u128::from(factor) / denominator;
    value(whole)?.checked_mul(factor)?.checked_add(part as u64)
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
        deserializer.deserialize_any(SizeVisitor)
    }
}

struct SizeVisitor;

impl Visitor<'_> for SizeVisitor {
    type Value = ByteSize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of bytes, or a size in quotes such as \"64MiB\"")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<ByteSize, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<ByteSize, E> {
        Ok(ByteSize(bytes))
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<ByteSize, E> {
        let size = u64::try_from(bytes).map(ByteSize);
        size.map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
    }

    /// Helm writes a large integer as `1.073741824e+09`.
    fn visit_f64<E: Error>(self, bytes: f64) -> Result<ByteSize, E> {
        let size = bytes.to_string().parse().map(ByteSize);
        size.map_err(|_| E::invalid_value(Unexpected::Float(bytes), &self))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, factor) =
            UNITS.iter().find(|(_, factor)| self.0 >= *factor).unwrap_or(&UNITS[3]);
        if self.0.is_multiple_of(*factor) {
            write!(f, "{}{unit}", self.0 / factor)
        } else {
            write!(f, "{:.1}{unit}", self.0 as f64 / *factor as f64)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ByteSize;

    #[test]
    fn sizes_round_trip() {
        for (text, bytes) in [("64MiB", 64 << 20), ("1KiB", 1024), ("7B", 7), ("0B", 0)] {
            assert_eq!(text.parse::<ByteSize>(), Ok(ByteSize(bytes)));
            assert_eq!(ByteSize(bytes).to_string(), text);
        }
    }

    #[test]
    fn each_form_with_one_meaning_is_accepted() {
        for (text, bytes) in [
            ("1.5GiB", 3 << 29),
            ("1TiB", 1 << 40),
            (" 2 gib\n", 2 << 30),
            ("2Gi", 2 << 30),
            ("0.05KiB", 51),
            ("500M", 500_000_000),
            ("+18446744073709551615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["", "64MB", "500m", "1.5", "1,5GiB", "1.+5GiB", "-1MiB", "GiB", "99999PiB"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }
}
