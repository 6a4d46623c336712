//! Recognizes cells whose exact text is probably not what the author meant. They may be valid data,
//! so they are imported unchanged.

use crate::record::Field;
use crate::rows::{Cell, Syntax};

const ESCAPES: [&str; 5] = ["\\n", "\\t", "\\\\", "\\x", "\\N"];
/// Spreadsheets write whole numbers with an exponent from 12 digits on.
const ROUNDED_EXPONENT_MIN: u8 = 11;

pub(super) fn cell_warning(cell: &Cell, field: Field, syntax: Syntax) -> Option<&'static str> {
    let text = cell.text.as_str();
    let may_have_escapes = !cell.is_quoted && (syntax.separator == b'\t' || text == "\\N");
    if may_have_escapes && ESCAPES.iter().any(|escape| text.contains(escape)) {
        Some("backslashes are imported as they are, not as escapes such as \\n")
    } else if is_rounded(text) {
        Some("a spreadsheet may have rounded a long number: format its column as text")
    } else if text.starts_with("=\"") && text.ends_with('"') {
        Some("a formula such as =\"007\" is imported as it is, not as its result")
    } else if field == Field::Key && !cell.is_quoted && text.starts_with('#') {
        Some("a key that starts with # is imported, not skipped as a comment")
    } else if field == Field::Key && text.contains(['\u{200b}', '\u{feff}']) {
        Some("a key is imported with an invisible character")
    } else {
        None
    }
}

/// Whether it is a number such as `4.00638E+12`.
fn is_rounded(text: &str) -> bool {
    let Some((mantissa, exponent)) = text.split_once("E+") else { return false };
    exponent.parse::<u8>().is_ok_and(|exponent| exponent >= ROUNDED_EXPONENT_MIN)
        && mantissa.replace(',', ".").parse::<f64>().is_ok()
}
