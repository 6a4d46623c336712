//! The columns of a segment, and the content of their cells.

use super::term;
use crate::segment::Layout;
use crate::{Kind, Schema, VectorFormat};
use std::ops::Range;

/// Longer values come from their documents.
pub(super) const VALUE_BYTES_MAX: usize = 256;
/// A page stays within the size of the chunks of long values.
const CODE_PAGE_BYTES: usize = flotilla_types::CHUNK_BYTES - 1_024;
/// The most bytes of a page for a cell, besides its content.
const CELL_OVERHEAD: usize = 6;
/// The first byte of a cell of a field. The cell of a missing field is empty.
const PRESENT: u8 = 1;
const TOO_LONG: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Column {
    /// The number of words in its texts, as a big-endian u32.
    Length,
    /// The batch in the names of its vectors' rows, as a big-endian u64.
    Batch,
    /// A big-endian u16.
    Slot,
    /// The factor of its scores, as a big-endian f64.
    Score,
    /// All numbers or places of a field, as in their terms; or its first string.
    Field(usize),
    /// Only when it is stored: the codes of the vectors in a field.
    Codes(usize),
    /// Only in memory: the sort value of a field, whatever its length.
    SortValue(usize),
}

/// What a cell of a field says.
pub(crate) enum Cell<'a> {
    Missing,
    Present(&'a [u8]),
    TooLong,
}

impl Schema {
    /// For a segment with these columns.
    pub(super) fn layout(&self, columns: &[Column]) -> Layout {
        let has_few_cells = |column: &&Column| matches!(column, Column::Length | Column::Batch);
        let code_bytes = columns.iter().filter_map(|column| match column {
            Column::Codes(field) => Some(self.vector_format(*field).code_bytes()),
            _ => None,
        });
        let widest = code_bytes.clone().max().unwrap_or(0);
        Layout {
            columns: columns.len() as u16,
            long_columns: columns.iter().filter(has_few_cells).count() as u8,
            code_columns: code_bytes.count() as u16,
            codes_per_page: (CODE_PAGE_BYTES / (widest + CELL_OVERHEAD)) as u16,
        }
    }

    pub(super) fn vector_format(&self, field: usize) -> &VectorFormat {
        let Kind::Vector(format) = &self.fields[field].kind else { panic!("not a vector field") };
        format
    }

    /// Those of a stored segment, in order.
    pub(crate) fn columns(&self) -> Vec<Column> {
        let has = |is_kind: fn(&Kind) -> bool| self.fields.iter().any(|field| is_kind(&field.kind));
        let mut columns = Vec::new();
        if has(|kind| matches!(kind, Kind::Text { .. })) {
            columns.push(Column::Length);
        }
        if has(|kind| matches!(kind, Kind::Vector(_))) {
            columns.push(Column::Batch);
        }
        columns.push(Column::Slot);
        if self.score_field.is_some() {
            columns.push(Column::Score);
        }
        for (position, field) in self.fields.iter().enumerate() {
            let has_column = match field.kind {
                Kind::Tag { .. } | Kind::Numeric | Kind::Geo => true,
                Kind::Text { .. } => field.is_sortable,
                Kind::Vector(_) => false,
            };
            if has_column {
                columns.push(Column::Field(position));
            }
        }
        let is_vector = |field: &usize| matches!(self.fields[*field].kind, Kind::Vector(_));
        columns.extend((0..self.fields.len()).filter(is_vector).map(Column::Codes));
        columns
    }
}

impl<'a> Cell<'a> {
    #[inline]
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Cell<'a>> {
        match bytes {
            [] => Some(Cell::Missing),
            [PRESENT, value @ ..] => Some(Cell::Present(value)),
            [TOO_LONG] => Some(Cell::TooLong),
            _ => None,
        }
    }

    /// The cells whose values are below this one.
    pub(crate) fn below(value: &[u8]) -> Range<Vec<u8>> {
        vec![PRESENT]..[&[PRESENT], value].concat()
    }

    /// The cells whose values are above this one, and do not begin with it.
    pub(crate) fn above(value: &[u8]) -> Range<Vec<u8>> {
        term::with_prefix([&[PRESENT], value].concat()).end..vec![TOO_LONG]
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Cell::Missing => {}
            Cell::Present(value) => {
                out.push(PRESENT);
                out.extend_from_slice(value);
            }
            Cell::TooLong => out.push(TOO_LONG),
        }
    }
}
