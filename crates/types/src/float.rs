//! Adds numbers as Redis does on x86-64: with 80 bits. It calculates in software, so replicas on
//! any processor agree.

use crate::WriteRefusal;
use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round, Status};
use std::fmt;
use std::ops::Neg;

/// Redis refuses longer numbers.
const TEXT_BYTES_MAX: usize = 5 * 1024 - 1;
/// Any larger exponent overflows or underflows.
const EXPONENT_MAX: i64 = 20_000;
/// Redis prints 17 decimals.
const SCALE: u128 = 10u128.pow(17);

/// A number with 80 bits. It is never NaN. Only a finite one can be printed.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct LongDouble(X87DoubleExtended);

impl LongDouble {
    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        parse(text).map(LongDouble)
    }

    /// The largest finite number.
    pub fn largest() -> LongDouble {
        LongDouble(X87DoubleExtended::largest())
    }

    pub fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// `None` unless the sum is finite.
    pub fn checked_add(self, other: LongDouble) -> Option<LongDouble> {
        Some(LongDouble((self.0 + other.0).value)).filter(|sum| sum.is_finite())
    }
}

impl Neg for LongDouble {
    type Output = LongDouble;

    fn neg(self) -> LongDouble {
        LongDouble(-self.0)
    }
}

impl fmt::Display for LongDouble {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(&print(self.0))
    }
}

/// The sum of two numbers in text, as `INCRBYFLOAT` prints it.
pub fn add(a: &[u8], b: &[u8]) -> Result<String, WriteRefusal> {
    let a = parse(a).ok_or(WriteRefusal::NotAFloat)?;
    let b = parse(b).ok_or(WriteRefusal::NotAFloat)?;
    let sum = (a + b).value;
    if sum.is_finite() { Ok(print(sum)) } else { Err(WriteRefusal::NotFinite) }
}

/// Whether the number may have hundreds of digits. Such a sum takes much longer.
pub fn is_long(text: &[u8]) -> bool {
    if text.len() > 64 {
        return true;
    }
    let exponent_at = text.iter().rposition(|byte| b"eEpP".contains(byte));
    exponent_at.is_some_and(|at| text.len() - at > 4)
}

/// The syntax of `strtold`. The library gets only well-formed numbers, because a panic here would
/// stop all replicas.
fn parse(text: &[u8]) -> Option<X87DoubleExtended> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let unsigned = text.trim_prefix(['+', '-']);
    if matches!(unsigned, "inf" | "infinity") {
        let infinity = X87DoubleExtended::INFINITY;
        return Some(if text.starts_with('-') { -infinity } else { infinity });
    }
    let (prefix, radix, separator) =
        if unsigned.starts_with("0x") { ("0x", 16, 'p') } else { ("", 10, 'e') };
    let rest = &unsigned[prefix.len()..];
    let (digits, exponent) = rest.split_once(separator).unwrap_or((rest, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.len() + fraction.len() == 0
        || !whole.chars().chain(fraction.chars()).all(|digit| digit.is_digit(radix))
    {
        return None;
    }
    let exponent = exponent.parse::<i64>().ok()?.clamp(-EXPONENT_MAX, EXPONENT_MAX);
    let canonical = format!("{prefix}0{whole}.{fraction}0{separator}{exponent}");
    let parsed = X87DoubleExtended::from_str_r(&canonical, Round::NearestTiesToEven).ok()?;
    let is_in_range =
        parsed.value.is_finite() && !(parsed.value.is_zero() && parsed.status != Status::OK);
    is_in_range.then_some(if text.starts_with('-') { -parsed.value } else { parsed.value })
}

/// `%.17Lf` without trailing zeros.
fn print(number: X87DoubleExtended) -> String {
    let bits = number.to_bits();
    let significand = u128::from(bits as u64);
    let exponent = ((bits >> 64) & 0x7FFF) as i32 - 16383 - 63;
    let digits = if exponent >= 0 {
        print_integer(significand, exponent.unsigned_abs())
    } else {
        let exact = significand * SCALE;
        let shift = exponent.unsigned_abs().min(126);
        // Rounds half to even.
        let scaled = (exact + (1 << (shift - 1)) - 1 + ((exact >> shift) & 1)) >> shift;
        format!("{}.{:017}", scaled / SCALE, scaled % SCALE)
            .trim_end_matches('0')
            .trim_end_matches('.')
            .to_owned()
    };
    if number.is_negative() && digits != "0" { format!("-{digits}") } else { digits }
}

/// `significand` x 2^`exponent` in decimal.
fn print_integer(significand: u128, mut exponent: u32) -> String {
    let mut limbs = vec![significand % SCALE, significand / SCALE];
    while exponent > 0 {
        let shift = exponent.min(56);
        let mut carry = 0;
        for limb in &mut limbs {
            let product = (*limb << shift) + carry;
            *limb = product % SCALE;
            carry = product / SCALE;
        }
        limbs.push(carry);
        exponent -= shift;
    }
    let digits: String = limbs.iter().rev().map(|limb| format!("{limb:017}")).collect();
    digits.trim_start_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_match_redis() {
        for (a, b, sum) in [
            ("-54914.85", "90993.12", Ok("36078.26999999999999602")),
            ("5.0e3", "2.0E2", Ok("5200")),
            ("0x10", ".5", Ok("16.5")),
            ("-1e-30", "0", Ok("0")),
            ("1e25", "0", Ok("10000000000000000000000000")),
            ("1", "+inf", Err(WriteRefusal::NotFinite)),
            ("1", "1e5000", Err(WriteRefusal::NotAFloat)),
            (" 1", "1", Err(WriteRefusal::NotAFloat)),
            ("nan", "1", Err(WriteRefusal::NotAFloat)),
        ] {
            assert_eq!(add(a.as_bytes(), b.as_bytes()), sum.map(str::to_owned), "{a} + {b}");
        }
    }

    const NUMBER: &str = "[-+]?(0x)?0{0,3}[0-9]{0,40}[.]?0{0,30}[0-9]{0,40}([ep][-+]?[0-9]{0,6})?";

    proptest::proptest! {
        #[test]
        fn sum_can_be_added_again(text in NUMBER) {
            if let Ok(sum) = add(text.as_bytes(), b"0") {
                assert!(add(sum.as_bytes(), b"0").is_ok(), "{sum}");
            }
        }
    }
}
