//! An *entry* is all that an index knows of a key: its terms with their positions, its cells and
//! its vectors. The indexer and searches make entries with the same code.
//!
//! | Module | Content |
//! |---|---|
//! | `term`, `columns` | the bytes of terms; the columns and their cells |
//! | `shape` | the parts of an entry that one search needs |
//! | `batch`, `term_table` | collects entries, and builds a segment from them |

mod batch;
mod columns;
mod shape;
pub(crate) mod term;
mod term_table;

pub(crate) use batch::{Batch, Built};
pub(crate) use columns::{Cell, Column};
pub(crate) use shape::{Shape, Sieve};

use crate::fields::Fields;
use flotilla_types::Timestamp;
use flotilla_types::index::IndexPart;
use xxhash_rust::xxh3::Xxh3Default;

/// The version of the rules that make entries, and of their rows. A leader ignores an index with
/// other rules, and builds it again.
///
/// Lower case comes from the compiler, so two builds of one release can differ. Each change of our
/// own, such as another stemmer, needs another multiple of 64: Unicode 31 is still below that.
pub(crate) const TERM_RULES: u8 = {
    let (major, minor, _) = char::UNICODE_VERSION;
    assert!(minor < 4);
    128 + 1 + 4 * (major - 17) + minor
};

/// The input of an entry.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) deadline: Option<Timestamp>,
    /// `None` for a hash whose pages are in another shard.
    pub(crate) fields: Option<&'a Fields<'a>>,
}

impl Entry<'_> {
    /// Inputs with equal digests give equal entries. It is much quicker than making them.
    pub(crate) fn digest(&self) -> u128 {
        let mut hasher = Xxh3Default::new();
        for time in self.times() {
            hasher.update(&time.map_or(0, |time| time.0.wrapping_add(1)).to_le_bytes());
        }
        match self.fields {
            None => {}
            Some(fields) if fields.is_rejected() => hasher.update(&[0]),
            Some(fields) => fields.hash(&mut hasher),
        }
        hasher.digest128()
    }

    /// Those of [`term::TIMES`].
    fn times(&self) -> [Option<Timestamp>; 2] {
        [self.deadline, self.fields.and_then(|fields| fields.document().first_deadline())]
    }
}

/// The row with the packed vectors of a key. Its batch comes first, so that the rows of a segment
/// are neighbors, and no merge moves them.
pub(crate) fn vector_row(field: usize, batch: u64, key: &[u8]) -> Vec<u8> {
    let field = (field as u16).to_be_bytes();
    [&[IndexPart::Vectors as u8][..], &field, &batch.to_be_bytes(), key].concat()
}

/// The inverse of [`vector_row`].
pub(crate) fn key_of_vector_row(name: &[u8]) -> Option<&[u8]> {
    name.get(11..)
}
