//! Floating-point numbers in replies.

use std::fmt::NumBuffer;

/// Whole numbers up to here are printed with all their digits.
const INTEGER_MAX: f64 = (1u64 << 62) as f64;

/// The shortest digits that parse as `number`, with an exponent where Redis uses one.
pub fn format_double(number: f64) -> String {
    if number.is_nan() {
        return "nan".into();
    }
    if number.is_infinite() || number == 0.0 {
        return number.to_string();
    }
    if number.abs() <= INTEGER_MAX && number as i64 as f64 == number {
        return (number as i64).format_into(&mut NumBuffer::new()).into();
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is a number");
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    // Negative for trailing zeros.
    let decimals = digits - 1 - exponent;
    if (-7..7).contains(&decimals) || exponent.abs() < 4 {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

#[cfg(test)]
mod tests {
    use super::format_double;

    #[test]
    fn doubles_are_printed_as_by_valkey() {
        let texts = "0 -0 inf -inf nan -1.5 4000000000000000000 5e+18 12345678901230000000 \
            1.234567890123e+20 0.000001 1e-7 1.5e-6 1.234e-4 0.001234567 1234.5678912 \
            1.23456789123e+4 1.7000000001234567e+9 1e+100";
        for text in texts.split(' ') {
            assert_eq!(format_double(text.parse().expect("a number")), text);
        }
    }
}
