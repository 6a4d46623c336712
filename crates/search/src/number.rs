//! The value of a `NUMERIC` field: a float, or an exact integer of 64 bits.

use crate::arguments::parse_number;
use borsh::{BorshDeserialize, BorshSerialize};

/// Numbers have the order of their values, and so have their bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Number([u8; Number::BYTES]);

impl Number {
    /// The nearest float, and then the distance of an integer from it.
    pub(crate) const BYTES: usize = 10;

    /// It must not be NaN.
    pub(crate) fn of_float(float: f64) -> Number {
        Number::new(float, 0)
    }

    pub(crate) fn of_json(number: flotilla_json::Number) -> Number {
        let float = number.to_f64();
        Number::new(float, number.to_i128().map_or(0, |integer| (integer - float as i128) as i16))
    }

    pub(crate) fn parse(word: &[u8]) -> Option<Number> {
        let integer = str::from_utf8(word).ok()?.parse().ok();
        match integer.and_then(flotilla_json::Number::from_i128) {
            Some(integer) => Some(Number::of_json(integer)),
            None => parse_number(word).map(Number::of_float),
        }
    }

    /// `None` unless the bytes begin with a number.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Number> {
        Some(Number(*bytes.first_chunk()?)).filter(|number| !number.to_f64().is_nan())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn to_f64(self) -> f64 {
        let [float @ .., _, _] = self.0;
        float_of(float)
    }

    /// `None` if [`Number::to_f64`] is exact.
    pub fn to_large_integer(self) -> Option<i128> {
        (self.rest() != 0).then(|| (self.to_f64() as i128).saturating_add(self.rest().into()))
    }

    #[must_use]
    pub(crate) fn negated(self) -> Number {
        Number::new(-self.to_f64(), -self.rest())
    }

    fn new(float: f64, rest: i16) -> Number {
        let mut bytes = [0; Number::BYTES];
        bytes[..8].copy_from_slice(&ordered_bytes(float));
        bytes[8..].copy_from_slice(&(rest ^ i16::MIN).to_be_bytes());
        Number(bytes)
    }

    fn rest(self) -> i16 {
        let [.., high, low] = self.0;
        i16::from_be_bytes([high, low]) ^ i16::MIN
    }
}

/// They have the order of their floats. Both zeros are equal.
pub(crate) fn ordered_bytes(float: f64) -> [u8; 8] {
    let bits = (float + 0.0).to_bits();
    (if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }).to_be_bytes()
}

/// The inverse of [`ordered_bytes`].
pub(crate) fn float_of(bytes: [u8; 8]) -> f64 {
    let bits = u64::from_be_bytes(bytes);
    f64::from_bits(if bits >> 63 == 1 { bits ^ 1 << 63 } else { !bits })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn neighboring_integers_keep_their_order_and_their_value() {
        let mut rng = Rng::new(1);
        let edges = [i64::MIN.into(), -1, 1 << 53, i64::MAX.into(), i128::from(u64::MAX) - 1];
        let random = (0..1_000).map(|_| i128::from(rng.next_u64() >> rng.below(16)) - (1 << 62));
        for integer in random.chain(edges) {
            let parse = |integer: i128| Number::parse(integer.to_string().as_bytes()).unwrap();
            let number = parse(integer);
            assert!(number < parse(integer + 1), "{integer}");
            assert_eq!(number.to_large_integer().unwrap_or(number.to_f64() as i128), integer);
            assert_eq!(number.negated().negated(), number);
        }
        assert_eq!(Number::parse(b"1e3"), Number::parse(b"1000"));
        assert_eq!(Number::parse(b"-0.0"), Number::parse(b"0"));
    }
}
