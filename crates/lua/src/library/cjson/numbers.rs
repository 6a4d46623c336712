//! Prints and reads numbers as C does.

/// Like `%.14g` with a precision of 14.
pub(super) fn format(number: f64, precision: i64) -> String {
    if number.is_nan() {
        return "nan".into();
    }
    if number.is_infinite() || number == 0.0 {
        return number.to_string();
    }
    let integer = number as i64;
    if integer as f64 == number && integer.unsigned_abs() < 10u64.pow(precision as u32) {
        return integer.to_string();
    }
    let scientific = format!("{number:.*e}", precision as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i64 = exponent.parse().expect("an exponent is a number");
    if (-4..precision).contains(&exponent) {
        trim_fraction(&format!("{number:.*}", (precision - 1 - exponent) as usize)).into()
    } else {
        format!("{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

fn trim_fraction(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

pub(super) fn starts_with_word(text: &[u8], word: &str) -> bool {
    text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()))
}

/// Like `strtod`: the number at the start of `text`, and its length.
pub(super) fn parse(text: &[u8]) -> Option<(f64, usize)> {
    let sign = sign_length(text);
    let (number, length) = parse_unsigned(&text[sign..])?;
    Some((if text[0] == b'-' { -number } else { number }, sign + length))
}

fn parse_unsigned(text: &[u8]) -> Option<(f64, usize)> {
    if starts_with_word(text, "0x")
        && let Some((number, length)) = parse_hexadecimal(&text[2..])
    {
        return Some((number, 2 + length));
    }
    let length = match mantissa_length(text, u8::is_ascii_digit) {
        Some(length) => length + exponent_length(&text[length..], "e"),
        None => ["infinity", "inf", "nan"].iter().find(|word| starts_with_word(text, word))?.len(),
    };
    Some((parse_decimal(&text[..length])?, length))
}

fn parse_decimal(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn parse_hexadecimal(text: &[u8]) -> Option<(f64, usize)> {
    let (mantissa, rest) = text.split_at(mantissa_length(text, u8::is_ascii_hexdigit)?);
    let exponent = &rest[..exponent_length(rest, "p")];
    let digits = mantissa.iter().filter_map(|&digit| char::from(digit).to_digit(16));
    let whole = digits.fold(0.0, |number, digit| 16.0 * number + f64::from(digit));
    let fraction_digits = mantissa.iter().rev().position(|&byte| byte == b'.').unwrap_or(0);
    let power = exponent.get(1..).and_then(parse_decimal).unwrap_or(0.0);
    let scale = (power - 4.0 * fraction_digits as f64).exp2();
    Some((if whole == 0.0 { 0.0 } else { whole * scale }, mantissa.len() + exponent.len()))
}

fn sign_length(text: &[u8]) -> usize {
    usize::from(matches!(text, [b'+' | b'-', ..]))
}

fn count(text: &[u8], is_digit: fn(&u8) -> bool) -> usize {
    text.iter().take_while(|byte| is_digit(byte)).count()
}

fn mantissa_length(text: &[u8], is_digit: fn(&u8) -> bool) -> Option<usize> {
    let whole = count(text, is_digit);
    let point = usize::from(text.get(whole) == Some(&b'.'));
    let digits = whole + count(&text[whole + point..], is_digit);
    (digits > 0).then_some(digits + point)
}

fn exponent_length(text: &[u8], letter: &str) -> usize {
    if !starts_with_word(text, letter) {
        return 0;
    }
    let start = 1 + sign_length(&text[1..]);
    match count(&text[start..], u8::is_ascii_digit) {
        0 => 0,
        digits => start + digits,
    }
}
