//! Recognizes cells whose exact text is probably not what the author meant. Most may be valid
//! data, so they are imported unchanged, with a warning.

use crate::InputOptions;
use crate::record::Field;
use crate::rows::{Cell, Syntax};
use anyhow::bail;

const ESCAPES: [&str; 5] = ["\\n", "\\t", "\\\\", "\\x", "\\N"];
/// Spreadsheets write whole numbers with an exponent from 12 digits on.
const ROUNDED_EXPONENT_MIN: u8 = 11;

/// Returns a warning if the author may have meant something other than the exact text.
pub(super) fn check_cell(
    cell: &Cell,
    field: Field,
    syntax: Syntax,
    options: &InputOptions,
) -> anyhow::Result<Option<&'static str>> {
    let is_text = matches!(field, Field::Key | Field::Value);
    if is_text && options.spaces.is_none() && cell.is_padded() {
        bail!(
            "the {} starts or ends with a space: use --spaces trim, or --spaces keep if \
             spaces are data",
            if field == Field::Key { "key" } else { "value" }
        );
    }
    Ok(if is_text { cell_warning(cell, field, syntax) } else { None })
}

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
    } else if field == Field::Key && is_whole_float(text) {
        Some("a key such as 101.0 is imported with its .0: if it is an id, save it as an integer")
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

/// Whether it is a number such as `101.0`. One empty cell makes pandas write a whole column so.
fn is_whole_float(text: &str) -> bool {
    text.strip_suffix(".0").is_some_and(|whole| whole.parse::<u64>().is_ok())
}
