//! A page of a column: a *code* for each id, and then the distinct cells, in order. A code is a
//! position among those. It takes no byte if all cells are equal, and otherwise one or two.

use super::strings::Strings;
use bytes::Bytes;
use std::ops::Range;

pub(crate) struct Page {
    code_bytes: usize,
    codes: Bytes,
    distinct: Strings,
}

impl Page {
    pub(super) fn encode(cells: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let mut sorted = Vec::from_iter(cells.iter().map(AsRef::as_ref).zip(0..));
        sorted.sort_unstable_by_key(|(cell, _)| *cell);
        let mut distinct = Vec::new();
        let mut codes = vec![0; cells.len()];
        for (cell, position) in sorted {
            if distinct.last() != Some(&cell) {
                distinct.push(cell);
            }
            codes[position] = distinct.len() as u16 - 1;
        }
        let code_bytes = match distinct.len() {
            ..=1 => 0,
            2..=256 => 1,
            _ => 2,
        };
        let mut row = vec![code_bytes as u8];
        for code in codes {
            row.extend_from_slice(&code.to_le_bytes()[..code_bytes]);
        }
        Strings::encode(&distinct, &mut row);
        row
    }

    pub(super) fn decode(row: &Bytes, cells: usize) -> Option<Page> {
        let (&code_bytes @ ..=2, rest) = row.split_first()? else { return None };
        let code_bytes = usize::from(code_bytes);
        let (codes, distinct) = rest.split_at_checked(code_bytes * cells)?;
        let distinct = Strings::decode(&row.slice_ref(distinct))?;
        Some(Page { code_bytes, codes: row.slice_ref(codes), distinct })
    }

    pub(super) fn distinct(&self) -> &Strings {
        &self.distinct
    }

    /// Those of the cells in the range.
    pub(super) fn codes_of(&self, cells: &Range<Vec<u8>>) -> Option<Range<usize>> {
        Some(self.distinct.count_below(&cells.start)?..self.distinct.count_below(&cells.end)?)
    }

    /// The position must be in the page.
    #[inline(always)]
    pub(super) fn code(&self, position: usize) -> usize {
        match self.code_bytes {
            0 => 0,
            1 => self.codes[position].into(),
            _ => u16::from_le_bytes(self.codes.as_chunks().0[position]).into(),
        }
    }
}
