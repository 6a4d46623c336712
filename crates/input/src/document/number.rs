//! Converts a text that `--number-field` declares to be a number. It accepts only a text that can
//! mean one number.

use crate::options::DecimalMark;
use crate::record::excerpt;
use anyhow::bail;

const GROUP_DIGITS: usize = 3;
const NAME_THE_MARK: &str = "use --decimal-mark point or --decimal-mark comma";

/// What a file shows of its numbers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Marks {
    Declared(DecimalMark),
    /// JSON, and tables with commas between their cells.
    Point,
    /// Other tables. Spreadsheets write them where the comma is the decimal mark.
    Either,
}

/// Returns it in the syntax of JSON.
pub(super) fn to_json(text: &str, marks: Marks) -> anyhow::Result<String> {
    let shown = || excerpt(text);
    let (sign, digits) = text.split_at(usize::from(text.starts_with(['-', '+'])));
    let is_spelled = |mark| spell(digits, mark).is_some();
    let mark = match marks {
        Marks::Declared(mark) => mark,
        Marks::Point if !digits.contains(',') && digits.matches('.').count() < 2 => {
            DecimalMark::Point
        }
        Marks::Either if digits.matches([',', '.']).count() < 2 && !may_be_grouped(digits) => {
            if digits.contains(',') {
                DecimalMark::Comma
            } else {
                DecimalMark::Point
            }
        }
        _ => match [DecimalMark::Point, DecimalMark::Comma].map(is_spelled) {
            [true, true] => {
                bail!("a mark in `{}` may separate thousands or decimals: {NAME_THE_MARK}", shown())
            }
            [true, false] => bail!("confirm the marks in `{}` with --decimal-mark point", shown()),
            [false, true] => bail!("confirm the marks in `{}` with --decimal-mark comma", shown()),
            [false, false] => DecimalMark::Point,
        },
    };
    let Some(number) = spell(digits, mark) else {
        if is_spelled(DecimalMark::Point) || is_spelled(DecimalMark::Comma) {
            bail!("`{}` has another decimal mark than the declared one: correct it", shown());
        }
        let example = if mark == DecimalMark::Comma { "-0,5" } else { "-0.5" };
        bail!(
            "`{}` is not a plain number such as 1234, {example} or 1e6: correct or empty it, name \
             it with --empty-value if it stands for none, or remove --number-field to store \
             strings",
            shown()
        );
    };
    Ok(format!("{}{number}", sign.trim_prefix('+')))
}

/// The JSON of a number without a sign.
fn spell(digits: &str, mark: DecimalMark) -> Option<String> {
    let (decimal, grouping) = if mark == DecimalMark::Comma { (',', '.') } else { ('.', ',') };
    let (whole, fraction) = digits.split_at(digits.find(decimal).unwrap_or(digits.len()));
    if whole.contains(grouping) && !is_grouped(whole, grouping) || fraction.contains(grouping) {
        return None;
    }
    let whole = if whole.is_empty() && !fraction.is_empty() { "0" } else { whole };
    let number = whole.replace(grouping, "") + &fraction.replace(decimal, ".");
    (is_json(&number) && !number.starts_with('-')).then_some(number)
}

/// Such as `1,900` and `12.345`.
pub(crate) fn may_be_grouped(digits: &str) -> bool {
    [',', '.'].into_iter().any(|mark| digits.contains(mark) && is_grouped(digits, mark))
}

fn is_grouped(whole: &str, mark: char) -> bool {
    let mut groups = whole.split(mark);
    let first = groups.next().unwrap_or_default();
    (1..=GROUP_DIGITS).contains(&first.len())
        && !first.starts_with('0')
        && groups.all(|group| group.len() == GROUP_DIGITS)
        && whole.chars().all(|own| own == mark || own.is_ascii_digit())
}

fn is_json(text: &str) -> bool {
    text.trim() == text && text.parse::<serde_json::Number>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_converted_only_if_it_can_mean_one_number() {
        use DecimalMark::{Comma, Point};
        let all = [Marks::Point, Marks::Either, Marks::Declared(Point), Marks::Declared(Comma)];
        // `?` asks for the flag, and `!` is not a number.
        for (text, expected) in [
            ("4,50", "? 4.50 ! 4.50"),
            ("4.5", "4.5 4.5 4.5 !"),
            ("+5", "5 5 5 5"),
            ("-.5", "-0.5 -0.5 -0.5 !"),
            (",5", "? 0.5 ! 0.5"),
            ("1,900", "? ? 1900 1.900"),
            ("-1.250", "-1.250 ? -1.250 -1250"),
            ("0,125", "? 0.125 ! 0.125"),
            ("1234,567", "? 1234.567 ! 1234.567"),
            ("1.234.567,8", "? ? ! 1234567.8"),
            ("1,234.5", "? ? 1234.5 !"),
            ("1,5E+03", "? 1.5E+03 ! 1.5E+03"),
            ("1.2.3", "! ! ! !"),
            ("007", "! ! ! !"),
            ("+-5", "! ! ! !"),
            ("- 5", "! ! ! !"),
            ("-", "! ! ! !"),
            (".", "! ! ! !"),
            ("NA", "! ! ! !"),
        ] {
            let outcome = |marks| {
                to_json(text, marks).unwrap_or_else(|error| {
                    if error.to_string().contains("--decimal-mark") { "?" } else { "!" }.to_owned()
                })
            };
            assert_eq!(all.map(outcome).join(" "), expected, "{text}");
        }
    }
}
