//! Text tables.

use flotilla_api::printable::escape_controls;

const SHORT_ROWS_MAX: usize = 10;
const SHORT_CELL_CHARS_MAX: usize = 40;
/// A longer cell shifts the rest of its row, instead of widening all rows.
const WIDTH_MAX: usize = 1_000;

/// The first row of every table.
pub(crate) fn header<const N: usize>(names: [&str; N]) -> Vec<String> {
    names.map(str::to_owned).to_vec()
}

/// A cell, or `-` without a value.
pub(super) fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// A cell with the start of a long text.
pub(crate) fn short_cell(text: &str) -> String {
    match text.char_indices().nth(SHORT_CELL_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// The first rows and the number of the others. Without rows, the text is empty.
pub(super) fn short_table<const N: usize>(
    names: [&str; N],
    mut rows: impl ExactSizeIterator<Item = Vec<String>>,
) -> String {
    let mut shown = vec![header(names)];
    shown.extend(rows.by_ref().take(SHORT_ROWS_MAX));
    if rows.len() > 0 {
        shown.push(vec![format!("and {} more", rows.len())]);
    }
    if shown.len() > 1 { table(&shown) } else { String::new() }
}

/// Aligns the columns.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let escape = |row: &Vec<String>| row.iter().map(|cell| escape_controls(cell)).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(escape).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0).min(WIDTH_MAX)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}
