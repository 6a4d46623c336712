//! Adds floats without rounding, so that a sum does not depend on shards or segments.

use super::Value;
use crate::Number;
use borsh::{BorshDeserialize, BorshSerialize};

const DIGIT_BITS: i32 = 32;
const FRACTION_BITS: u32 = f64::MANTISSA_DIGITS - 1;
/// That of the lowest bit of a subnormal float.
const EXPONENT_MIN: i32 = f64::MIN_EXP - f64::MANTISSA_DIGITS as i32;

#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Sum {
    /// The factors of powers of 2³², by their exponents, in order. Each has room for 2⁴² terms.
    digits: Vec<(i8, i128)>,
    /// Whether it has a term of minus infinity, and one of infinity. NaN counts as both.
    infinities: [bool; 2],
}

impl Sum {
    pub(crate) fn add(&mut self, float: f64) {
        if !float.is_finite() {
            self.infinities[0] |= float != f64::INFINITY;
            self.infinities[1] |= float != f64::NEG_INFINITY;
            return;
        }
        let bits = float.abs().to_bits();
        let (biased, fraction) = ((bits >> FRACTION_BITS) as i32, bits % (1 << FRACTION_BITS));
        let mantissa = i128::from(fraction | u64::from(biased > 0) << FRACTION_BITS);
        let exponent = EXPONENT_MIN + (biased - 1).max(0);
        let factor = mantissa << exponent.rem_euclid(DIGIT_BITS);
        let position = exponent.div_euclid(DIGIT_BITS) as i8;
        self.add_digit(position, if float < 0.0 { -factor } else { factor });
    }

    pub(crate) fn add_number(&mut self, number: Number) {
        match number.to_large_integer() {
            Some(integer) => self.add_digit(0, integer),
            None => self.add(number.to_f64()),
        }
    }

    /// With the error of its rounding.
    pub(crate) fn add_product(&mut self, a: f64, b: f64) {
        let product = a * b;
        self.add(product);
        if product.is_finite() {
            self.add(a.mul_add(b, -product));
        }
    }

    pub(crate) fn merge(&mut self, other: &Sum) {
        other.digits.iter().for_each(|(position, factor)| self.add_digit(*position, *factor));
        self.infinities = [0, 1].map(|sign| self.infinities[sign] || other.infinities[sign]);
    }

    /// An integer of up to 64 bits is exact.
    pub(crate) fn to_value(&self) -> Value {
        let (sign, magnitude, exponent) = self.leading_bits();
        let shift = exponent + magnitude.trailing_zeros() as i32;
        let odd = magnitude.checked_shr(magnitude.trailing_zeros()).unwrap_or(0);
        let is_short = (0..=64 - odd.bit_width() as i32).contains(&shift);
        let integer = (is_short && self.infinities == [false; 2]).then(|| (odd << shift) as i128);
        match integer.and_then(|integer| flotilla_json::Number::from_i128(sign * integer)) {
            Some(integer) => Value::Number(Number::of_json(integer)),
            None => Value::of_float(self.to_f64()),
        }
    }

    pub(crate) fn to_f64(&self) -> f64 {
        match self.infinities {
            [true, true] => return f64::NAN,
            [true, false] => return f64::NEG_INFINITY,
            [false, true] => return f64::INFINITY,
            [false, false] => {}
        }
        let (sign, magnitude, exponent) = self.leading_bits();
        // One factor alone could leave the range of floats.
        let [first, second] = [exponent / 2, exponent - exponent / 2].map(|part| 2f64.powi(part));
        sign as f64 * magnitude as f64 * first * second
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.digits[..])
    }

    fn add_digit(&mut self, position: i8, factor: i128) {
        match self.digits.binary_search_by_key(&position, |(own, _)| *own) {
            Ok(at) => self.digits[at].1 = self.digits[at].1.wrapping_add(factor),
            Err(at) if factor != 0 => self.digits.insert(at, (position, factor)),
            Err(_) => {}
        }
    }

    /// The sign, up to 128 bits, and the exponent of the lowest one. That bit is set if any lower
    /// one is, so that they round correctly.
    fn leading_bits(&self) -> (i128, u128, i32) {
        let first = self.digits.first().map_or(0, |(position, _)| i32::from(*position));
        let (sign, mut digits) = match self.carried(1, first) {
            Some(digits) => (1, digits),
            None => (-1, self.carried(-1, first).unwrap_or_default()),
        };
        while digits.pop_if(|digit| *digit == 0).is_some() {}
        let (rest, leading) = digits.split_at(digits.len().saturating_sub(4));
        let bits = leading.iter().rfold(0, |bits, digit| bits << DIGIT_BITS | u128::from(*digit));
        let has_rest = rest.iter().any(|digit| *digit != 0);
        (sign, bits | u128::from(has_rest), DIGIT_BITS * (first + rest.len() as i32))
    }

    /// The digits of the sum times this sign, from the position `first`. `None` if it is negative.
    fn carried(&self, sign: i128, first: i32) -> Option<Vec<u32>> {
        let mut factors = self.digits.iter().peekable();
        let mut digits = Vec::new();
        let mut carry = 0i128;
        while factors.peek().is_some() || !(-1..=0).contains(&carry) {
            let position = first + digits.len() as i32;
            if let Some((_, factor)) = factors.next_if(|(own, _)| i32::from(*own) <= position) {
                carry = carry.wrapping_add(factor.wrapping_mul(sign));
            }
            digits.push(carry as u32);
            carry >>= DIGIT_BITS;
        }
        (carry == 0).then_some(digits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    fn sum_of(floats: &[f64]) -> Sum {
        let mut sum = Sum::default();
        floats.iter().for_each(|float| sum.add(*float));
        sum
    }

    #[test]
    fn terms_that_cancel_leave_the_rounded_sum_of_the_others() {
        let mut rng = Rng::new(1);
        for round in 0..5_000 {
            let mut any = || Some(f64::from_bits(rng.next_u64())).filter(|one| one.is_finite());
            let [a, b, large] = [(); 3].map(|()| any().unwrap_or(0.0));
            let b = if round % 2 == 0 { b } else { a / -(1.0 + f64::from(round) / 1e4) };
            let mut sum = sum_of(&[large, a]);
            sum.merge(&sum_of(&[b, -large]));
            assert_eq!(sum.to_f64(), a + b, "{a:e} + {b:e}");
        }
        assert_eq!(sum_of(&[f64::MAX, f64::MAX, -f64::MAX]).to_f64(), f64::MAX);
        assert_eq!(sum_of(&[5e-324, 5e-324]).to_f64(), 1e-323);
        assert_eq!(sum_of(&[f64::INFINITY, f64::NEG_INFINITY]).to_value(), Value::NotANumber);
    }

    #[test]
    fn integers_of_64_bits_stay_exact() {
        for (terms, expected) in [
            (["9007199254740992", "1", "0"], "9007199254740993"),
            (["9223372036854775807", "-9223372036854775806", "0.5"], "1.5"),
            (["-9223372036854775807", "0.25", "0.75"], "-9223372036854775806"),
            (["1", "-1", "0"], "0"),
        ] {
            let mut sum = Sum::default();
            for term in terms {
                sum.add_number(Number::parse(term.as_bytes()).unwrap());
            }
            assert_eq!(sum.to_value().to_text().unwrap(), expected);
        }
    }
}
