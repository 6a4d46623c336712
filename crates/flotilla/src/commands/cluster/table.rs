//! Text tables.

use flotilla_api::printable::escape_controls;

const SHORT_ROWS_MAX: usize = 10;

/// The first row of every table.
pub(crate) fn header<const N: usize>(names: [&str; N]) -> Vec<String> {
    names.map(str::to_owned).to_vec()
}

/// A cell, or `-` without a value.
pub(super) fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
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
        rows.iter().filter_map(|row| row.get(column)).map(String::len).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}
