//! Converts the row of a table to a document, with one member for each column.
//!
//! A cell is a string unless `--number-field` names its column. Guessing would damage `007` and
//! `1.10`, and would give one column two types, of which an index accepts only one.

use super::number::{self, Marks};
use super::{Members, find_ignored, find_number_field, quote};
use crate::cell_warnings::{cell_warning, check_cell};
use crate::header::Header;
use crate::record::{Field, Record, excerpt};
use crate::rows::{Cell, Row, Syntax};
use crate::{InputOptions, Warnings};
use anyhow::{Context, bail, ensure};
use std::collections::BTreeSet;

pub(crate) struct DocumentColumns {
    syntax: Syntax,
    marks: Marks,
    columns: Vec<Column>,
    /// The position of the column with the keys.
    key: usize,
}

struct Column {
    name: String,
    kind: Kind,
    content: Content,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    String,
    Number,
    Ignored,
    /// It must be empty.
    Unnamed,
}

/// The cells of a column of strings so far, without the blank ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Empty,
    Numbers,
    Text,
}

impl DocumentColumns {
    pub(crate) fn new(
        header: &Header,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<DocumentColumns> {
        let names = Vec::from_iter(header.columns.iter().map(|column| &*column.name));
        let column = |name: &&str| Column {
            name: (*name).to_owned(),
            kind: if name.is_empty() { Kind::Unnamed } else { Kind::String },
            content: Content::Empty,
        };
        let mut columns = Vec::from_iter(names.iter().map(column));
        for wanted in &options.number_field {
            let position =
                find_number_field(&names, wanted, header.line, warnings).with_context(|| {
                    let advice = if wanted.contains(',') {
                        "give --number-field once for each column".to_owned()
                    } else {
                        format!("the header has `{}`", excerpt(&names.join(", ")))
                    };
                    format!("no column is named `{wanted}`: {advice}")
                })?;
            columns[position].kind = Kind::Number;
        }
        for position in find_ignored(&names, header.line, options, warnings) {
            columns[position].kind = Kind::Ignored;
        }
        let mut stored = BTreeSet::new();
        for Column { name, kind, .. } in &columns {
            if matches!(kind, Kind::String | Kind::Number) && !stored.insert(name) {
                bail!("two columns are named `{}`: rename one", excerpt(name));
            }
        }
        let key = header.position(Field::is_key).expect("a header has a column for the key");
        let usual = if header.syntax.separator == b',' { Marks::Point } else { Marks::Either };
        let marks = options.decimal_mark.map_or(usual, Marks::Declared);
        Ok(DocumentColumns { syntax: header.syntax, marks, columns, key })
    }

    /// The cells after the last column must be blank.
    pub(crate) fn convert(
        &mut self,
        row: &Row,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Record> {
        ensure!(
            row.cells.len() >= self.columns.len(),
            "the row has {} cells instead of {}: add a separator for each empty cell, or put \
             quotes around a value that has several lines",
            row.cells.len(),
            self.columns.len()
        );
        let mut members = Members::default();
        for (position, (cell, column)) in row.cells.iter().zip(&mut self.columns).enumerate() {
            if options.is_empty_value(&cell.text) {
                let empty = || format!("the key is `{}`: fill it in", excerpt(&cell.text));
                ensure!(position != self.key || cell.is_blank(), empty());
                continue;
            }
            let warning = if position == self.key {
                check_cell(cell, Field::Key, self.syntax, options)
            } else {
                column.check(cell, self.syntax, options)
            };
            if let Some(warning) = warning.with_context(|| column.describe(position))? {
                warnings.add(row.line, warning);
            }
            if let Some(json) =
                column.convert(cell, self.marks).with_context(|| column.describe(position))?
            {
                members.add(&column.name, &json);
            }
        }
        members.into_record(&row.cells[self.key].text, row.line, options, warnings)
    }

    /// Runs after the last row. A user who has named a column of numbers knows the rule.
    pub(crate) fn warn_about_numbers(&self, header_line: u64, warnings: &mut Warnings) {
        if self.columns.iter().any(|column| column.kind == Kind::Number) {
            return;
        }
        for (position, column) in self.columns.iter().enumerate() {
            if column.content == Content::Numbers && position != self.key {
                let warning = format!(
                    "the numbers in `{0}` are stored as strings: for a NUMERIC field of an index, \
                     use --number-field '{0}'",
                    excerpt(&column.name)
                );
                warnings.add(header_line, &warning);
            }
        }
    }
}

impl Column {
    fn describe(&self, position: usize) -> String {
        match self.name.as_str() {
            "" => format!("column {}", position + 1),
            name => format!("column `{}`", excerpt(name)),
        }
    }

    /// Returns a warning if the author may have meant another value.
    fn check(
        &self,
        cell: &Cell,
        syntax: Syntax,
        options: &InputOptions,
    ) -> anyhow::Result<Option<&'static str>> {
        Ok(match self.kind {
            Kind::String => check_cell(cell, Field::Value, syntax, options)?,
            Kind::Number => cell_warning(cell, Field::Value, syntax),
            Kind::Ignored | Kind::Unnamed => None,
        })
    }

    /// The JSON of the member, or `None` if the document does not have it.
    fn convert(&mut self, cell: &Cell, marks: Marks) -> anyhow::Result<Option<String>> {
        let trimmed = cell.text.trim();
        match self.kind {
            Kind::String => {
                if self.content != Content::Text && !trimmed.is_empty() {
                    self.content = if number::to_json(trimmed, marks).is_ok() {
                        Content::Numbers
                    } else {
                        Content::Text
                    };
                }
                Ok(Some(quote(&cell.text)))
            }
            Kind::Ignored => Ok(None),
            Kind::Number | Kind::Unnamed if trimmed.is_empty() => Ok(None),
            Kind::Number => number::to_json(trimmed, marks).map(Some),
            Kind::Unnamed => {
                bail!("it has no name: add one to the header, or use --ignore-field ''")
            }
        }
    }
}
