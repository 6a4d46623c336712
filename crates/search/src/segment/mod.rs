//! An immutable part of an index: the entries of up to 65,536 keys (docs/internals/formats.md,
//! "Segments"). An entry's *id* is its position in the order of the keys.
//!
//! | Module | Content |
//! |---|---|
//! | `writer`, `reader` | turn keys, terms and cells into rows, and back |
//! | `dictionary`, `postings` | the sorted terms; the ids that have one term |
//! | `column`, `strings` | a value for each id; byte strings that are read by position |
//! | `bitmap`, `varint` | a set of ids; small numbers |
//!
//! No content of a row makes a reader panic. An invalid one ends the work.

mod bitmap;
mod column;
mod dictionary;
pub(crate) mod postings;
mod reader;
mod strings;
pub(crate) mod varint;
mod writer;

pub(crate) use bitmap::{Bitmap, Places};
pub(crate) use dictionary::Terms;
pub(crate) use reader::{Cells, Reader, RowSource};
pub(crate) use writer::{Directory, Row, Writer};

use crate::Scale;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::Timestamp;
use flotilla_types::index::IndexPart;
use std::ops::Range;

pub(crate) const ENTRIES_MAX: usize = 1 << 16;
/// A block of the dictionary ends with the term that exceeds this.
const BLOCK_BYTES: usize = 4 << 10;
/// Postings and positions are two streams, in rows of this size.
const CHUNK_BYTES: usize = 16 << 10;
/// Shorter postings and positions stay in the dictionary.
const INLINE_BYTES_MAX: usize = 16;
const KEYS_PER_PAGE: usize = 128;
const CELLS_PER_PAGE: usize = 1_024;
/// For a column with few distinct cells. Each score needs one, so a search should read few rows.
const CELLS_PER_LONG_PAGE: usize = 16 << 10;
/// No entry has such a time.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

/// Its record in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    /// It has the entries of the batches from this one up to the first one of the next segment.
    pub(crate) first_batch: u64,
    pub(crate) scale: Scale,
    pub(crate) layout: Layout,
    /// With the deleted ones.
    pub(crate) entries: u32,
    pub(crate) deleted: u32,
    /// In the texts of the live entries.
    pub(crate) words: u64,
    /// Of its rows.
    pub(crate) bytes: u64,
    /// Of the postings and positions of any one term.
    pub(crate) term_bytes_max: u32,
    /// Whether any entry is rejected or unlisted.
    pub(crate) has_exceptions: bool,
    /// No live entry has an earlier deadline; and none has a field that is due earlier.
    pub(crate) first_times: [Timestamp; 2],
}

/// The columns of a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Layout {
    pub(crate) columns: u16,
    /// So many of the first ones have long pages.
    pub(crate) long_columns: u8,
    /// So many of the last ones have the codes of vectors.
    pub(crate) code_columns: u16,
    pub(crate) codes_per_page: u16,
}

/// A sequence of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The only row that changes.
    Deleted,
    /// The first key of each page.
    FirstKeys,
    Keys,
    /// For each block, the shortest start of its first term that follows all earlier terms.
    FirstTerms,
    Blocks,
    Postings,
    Positions,
    /// Only while a merge writes the segment: the input of each entry.
    Origins,
    Column(usize),
}

impl Part {
    fn number(self) -> usize {
        match self {
            Part::Deleted => 0,
            Part::FirstKeys => 1,
            Part::Keys => 2,
            Part::FirstTerms => 3,
            Part::Blocks => 4,
            Part::Postings => 5,
            Part::Positions => 6,
            Part::Origins => 7,
            Part::Column(position) => 8 + position,
        }
    }
}

impl Segment {
    pub(crate) fn empty(number: u64, scale: Scale, layout: Layout) -> Segment {
        Segment {
            number,
            first_batch: number,
            scale,
            layout,
            entries: 0,
            deleted: 0,
            words: 0,
            bytes: 0,
            term_bytes_max: 0,
            has_exceptions: false,
            first_times: [NEVER; 2],
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.len() <= ENTRIES_MAX && self.deleted <= self.entries
    }

    /// The number of its ids.
    pub(crate) fn len(&self) -> usize {
        self.entries as usize
    }

    pub(crate) fn live(&self) -> usize {
        (self.entries - self.deleted) as usize
    }

    /// The share of the live entries in its bytes.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.bytes.saturating_mul(self.live() as u64) / u64::from(self.entries.max(1))
    }

    pub(crate) fn row(&self, part: Part, number: usize) -> Vec<u8> {
        let mut name = Segment::start_of(self.number);
        name.extend((part.number() as u16).to_be_bytes());
        name.extend((number as u32).to_be_bytes());
        name
    }

    /// The names of all rows of the segment with this number.
    pub(crate) fn rows_of(number: u64) -> Range<Vec<u8>> {
        Segment::start_of(number)..Segment::start_of(number.saturating_add(1))
    }

    fn start_of(number: u64) -> Vec<u8> {
        let mut name = Vec::with_capacity(15);
        name.push(IndexPart::Segments as u8);
        name.extend(number.to_be_bytes());
        name
    }

    pub(crate) fn keys_per_page(&self) -> usize {
        self.scale.of(KEYS_PER_PAGE)
    }

    pub(crate) fn cells_per_page(&self, column: usize) -> usize {
        let Layout { columns, long_columns, code_columns, codes_per_page } = self.layout;
        self.scale.of(match column {
            _ if column < long_columns.into() => CELLS_PER_LONG_PAGE,
            _ if column + usize::from(code_columns) < columns.into() => CELLS_PER_PAGE,
            _ => codes_per_page.into(),
        })
    }

    fn chunk_bytes(&self) -> usize {
        self.scale.of(CHUNK_BYTES).max(INLINE_BYTES_MAX)
    }
}
