//! The columns of a segment, and the content of their cells.

use super::term;
use crate::{Kind, Schema};
use std::ops::Range;

/// Longer values come from their documents.
pub(super) const VALUE_BYTES_MAX: usize = 256;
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
    /// Only in memory: the sort value of a field, whatever its length.
    SortValue(usize),
}

/// What a cell of a field says.
pub(crate) enum Cell<'a> {
    Missing,
    Present(&'a [u8]),
    TooLong,
}

impl Column {
    /// Those with this property come first.
    pub(super) fn has_few_distinct_cells(self) -> bool {
        matches!(self, Column::Length | Column::Batch)
    }
}

impl Schema {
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
