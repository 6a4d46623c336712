//! The rows of an index in one shard (decision 113).
//!
//! Invariant: after the backfill, each key is marked, or has exactly one live entry, made from its
//! present value and deadline. An absent key is marked, or has none.
//!
//! | Module | Content |
//! |---|---|
//! | `manifest` | the list of segments, and the way from a key to its entry |
//! | `indexer`, `changed_rows` | the next step of a shard's indexes; the rows that it changes |
//! | `updater` | replaces the entries of keys |
//! | `policy`, `merge` | chooses segments to merge; merges them |
//! | `audit` | verifies the invariant |

mod audit;
mod changed_rows;
mod indexer;
mod manifest;
mod merge;
mod policy;
mod updater;

pub use audit::audit;
pub use indexer::{Work, next_updates};
pub(crate) use manifest::{Home, Manifest};

use crate::rows::{self, IndexVisitor};
use crate::segment::RowSource;
use crate::stop::{Stop, Valid};
use crate::{Definition, Rows, Schema};
use bytes::Bytes;
use flotilla_types::index::{IndexPart, Mark, ShardIndex};
use flotilla_types::{Key, Stored};
use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

#[derive(Clone, Copy)]
pub(crate) struct IndexRows<'a> {
    pub(crate) rows: &'a dyn Rows,
    pub(crate) number: u32,
    pub(crate) index: &'a ShardIndex,
}

/// A mark, and whether it is the last one in its row.
type PlacedMark = (Mark, bool);

impl RowSource for IndexRows<'_> {
    fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        Ok(self.rows.index_row(self.number, name)?)
    }

    fn get_bulk(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        Ok(self.rows.bulk_index_row(self.number, name)?)
    }
}

impl IndexRows<'_> {
    pub(crate) fn scan(&self, names: Range<&[u8]>, visit: IndexVisitor<'_>) -> Result<(), Stop> {
        Ok(self.rows.scan_index(self.number, names, visit)?)
    }

    fn key(&self, name: &[u8]) -> Result<Key, Stop> {
        Key::in_space(self.index.scope.database, name.to_vec()).ok().valid()
    }

    /// `None` unless it has the type of the index.
    fn find(&self, key: &Key) -> Result<Option<Stored>, Stop> {
        Ok(rows::find(self.rows, key, self.index.scope.value_type())?)
    }

    fn schema(&self) -> Result<Schema, Stop> {
        let scope = &self.index.scope;
        let row = self.get(&[IndexPart::Definition as u8])?.valid()?;
        let key = Definition::key_of(scope.database, &scope.name);
        Ok(Definition::decode(&key, row).ok().valid()?.schema)
    }

    /// The marks after the first `skipped` ones. It stops after reading `bytes_max` bytes.
    fn marks_after(&self, skipped: u64, bytes_max: usize) -> Result<Vec<PlacedMark>, Stop> {
        let mut marks = Vec::new();
        if skipped >= self.index.state.marked.keys {
            return Ok(marks);
        }
        let from = IndexPart::marks_row(skipped + 1);
        let to = IndexPart::marks_row(self.index.state.marked.keys + 1);
        let mut bytes = 0;
        let mut is_valid = true;
        self.scan(&from[..]..&to[..], &mut |name, value| {
            let known = skipped + marks.len() as u64;
            let Some(new) = marks_in_row(name, value, known) else {
                is_valid = false;
                return ControlFlow::Break(());
            };
            let last = new.len() - 1;
            marks.extend(new.into_iter().enumerate().map(|(at, mark)| (mark, at == last)));
            bytes += value.len();
            if bytes < bytes_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        let has_all = skipped + marks.len() as u64 == self.index.state.marked.keys;
        if is_valid && (has_all || bytes >= bytes_max) {
            Ok(marks)
        } else {
            Err(Stop::InvalidIndex)
        }
    }

    /// The names of the keys whose entries may be out of date.
    pub(crate) fn marked_keys(&self) -> Result<BTreeSet<Bytes>, Stop> {
        let marks = self.marks_after(self.index.state.progress.done.keys, usize::MAX)?;
        Ok(marks.into_iter().map(|(mark, _)| mark.name).collect())
    }
}

/// Those after the first `known` ones of the index: at least one.
fn marks_in_row(name: &[u8], value: &[u8], known: u64) -> Option<Vec<Mark>> {
    let end = u64::from_be_bytes(*name.last_chunk()?);
    let mut marks: Vec<Mark> = borsh::from_slice(value).ok()?;
    let new = end.checked_sub(known).filter(|new| *new > 0)?;
    Some(marks.split_off(marks.len().checked_sub(new as usize)?))
}
