//! Splits a table into rows and cells (RFC 4180, with any separator and any line end).
//!
//! The `csv` crate accepts every input by design: after a stray quote, it reads the following rows
//! as one cell. An import must refuse that, and must know which cells had quotes.

use crate::text::Text;
use anyhow::{Context, bail};
use flotilla_api::text::BYTE_ORDER_MARK;

/// As in Excel. The limit bounds the memory of a row.
const COLUMNS_MAX: usize = 16_384;

#[derive(Clone, Copy)]
pub(super) struct Syntax {
    pub(super) separator: u8,
    pub(super) has_quotes: bool,
    /// Whether spaces around a cell are only layout.
    pub(super) trims: bool,
}

pub(super) struct Cell {
    pub(super) text: String,
    pub(super) is_quoted: bool,
}

pub(super) struct Row {
    /// The line in which it starts.
    pub(super) line: u64,
    pub(super) cells: Vec<Cell>,
}

impl Cell {
    pub(super) fn is_blank(&self) -> bool {
        self.text.is_empty() || (!self.is_quoted && self.text.trim().is_empty())
    }

    /// Whether it has spaces that may be data or layout.
    pub(super) fn is_padded(&self) -> bool {
        !self.is_quoted && self.text.trim().len() < self.text.len()
    }
}

impl Syntax {
    /// The next row that is not blank.
    pub(super) fn read_row(self, text: &mut Text) -> anyhow::Result<Option<Row>> {
        // Concatenated files have byte order marks in the middle.
        while text.skip_while(|c| matches!(c, '\r' | '\n' | BYTE_ORDER_MARK))?.is_some() {
            let line = text.line();
            // Splitting copies the cells, so it waits until the row may be complete.
            if memchr::memchr2(b'\r', b'\n', text.rest().as_bytes()).is_none() && text.extend()? {
                continue;
            }
            let row = self.split_row(text.rest()).with_context(|| format!("line {line}"))?;
            let has_line_end = row.as_ref().is_some_and(|(_, rest)| !rest.is_empty());
            if !has_line_end && !text.is_complete() {
                text.extend()?;
                continue;
            }
            let Some((cells, rest)) = row else {
                bail!(
                    "line {line}: a quote is not closed: close it, or use --no-quotes if quotes \
                     are part of the text"
                );
            };
            text.consume(text.rest().len() - rest.len());
            if !cells.iter().all(Cell::is_blank) {
                return Ok(Some(Row { line, cells }));
            }
        }
        Ok(None)
    }

    /// The cells of the first row, and the text from its line end on. `None` inside a quote.
    pub(super) fn split_row(self, mut text: &str) -> anyhow::Result<Option<(Vec<Cell>, &str)>> {
        let mut cells = Vec::new();
        while cells.len() < COLUMNS_MAX {
            let Some((cell, rest)) = self.split_cell(text) else { return Ok(None) };
            cells.push(cell);
            match rest.bytes().next() {
                None | Some(b'\r' | b'\n') => return Ok(Some((cells, rest))),
                Some(next) if next == self.separator => text = &rest[1..],
                Some(_) => bail!(
                    "column {} has text after its closing quote: write a quote inside quotes as \
                     \"\", or use --no-quotes if quotes are part of the text",
                    cells.len()
                ),
            }
        }
        bail!("the row has more than {COLUMNS_MAX} columns: correct --separator")
    }

    fn split_cell(self, text: &str) -> Option<(Cell, &str)> {
        let is_space = |character: char| character == ' ' && self.separator != b' ';
        let start = if self.trims { text.trim_start_matches(is_space) } else { text };
        if !self.has_quotes || !start.starts_with('"') {
            let end = memchr::memchr3(self.separator, b'\r', b'\n', text.as_bytes());
            let (content, rest) = text.split_at(end.unwrap_or(text.len()));
            let content = if self.trims { content.trim() } else { content };
            return Some((Cell { text: content.to_owned(), is_quoted: false }, rest));
        }
        let mut rest = start;
        while let Some(quoted) = rest.strip_prefix('"') {
            (_, rest) = quoted.split_once('"')?;
        }
        let content = &start[1..start.len() - rest.len() - 1];
        let cell = Cell { text: content.replace("\"\"", "\""), is_quoted: true };
        Some((cell, rest.trim_start_matches(is_space)))
    }
}
