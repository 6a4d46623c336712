//! Reads a store without changing any file. Opening it would delete leftovers.

use super::merge::overlapping;
use super::table::{Folder, Run};
use super::verify::{find_list, verify_tree};
use super::{EngineOptions, list, store_error};
use crate::disk::FileDisk;
use crate::store::{RowVisitor, StoreError, StoreView};
use crate::verify::Audience;
use bytes::Bytes;
use flotilla_types::ByteSize;
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{InternalValue, Table, UserKey};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const CACHE_BYTES: ByteSize = ByteSize(4 << 20);

/// The rows of a store that no process writes to.
#[derive(Default)]
pub struct ClosedStore {
    /// `None` if the store was never completely created.
    directory: Option<PathBuf>,
    runs: Vec<Run>,
    /// Writes that are in no table yet. Only a store of release 0.1 has any.
    pub(super) journaled: BTreeMap<UserKey, InternalValue>,
}

impl ClosedStore {
    /// A store that does not exist has no rows.
    pub fn read(directory: &Path) -> Result<ClosedStore, StoreError> {
        let list = if directory.exists() { find_list(directory)? } else { None };
        let Some(list) = list else { return Ok(ClosedStore::default()) };
        let listed = list::read(&FileDisk::read_only(directory), list)?;
        let options = EngineOptions { cache_bytes: CACHE_BYTES, ..EngineOptions::default() };
        let runs = Folder::new(directory, &options).open_all(listed)?;
        Ok(ClosedStore { directory: Some(directory.to_owned()), runs, journaled: BTreeMap::new() })
    }

    /// Compares all tables with their checksums. Fails if one is damaged.
    pub fn verify(&self, audience: &mut dyn Audience) -> Result<(), StoreError> {
        self.directory
            .as_ref()
            .map_or(Ok(()), |directory| verify_tree(directory, self.tables(), audience))
    }

    /// The approximate size of all rows, including replaced ones.
    pub fn bytes(&self) -> u64 {
        let in_tables: u64 = self.tables().map(|table| table.metadata.file_size).sum();
        let journaled = self.journaled.iter().map(|(key, row)| key.len() + row.value.len());
        in_tables + journaled.sum::<usize>() as u64
    }

    /// Keys and values from `from` (inclusive) to `to` (exclusive).
    pub fn rows<'a>(
        &'a self,
        from: &[u8],
        to: &[u8],
    ) -> Box<dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>> + 'a> {
        let rows = self.merged(from, to);
        Box::new(rows.map(|row| row.map(|row| (row.key.user_key.into(), row.value.into()))))
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().rev().flatten().map(|table| &***table)
    }

    fn merged<'a>(
        &'a self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<InternalValue, StoreError>> + use<'a> {
        let range = UserKey::from(from)..UserKey::from(to.max(from));
        let journaled = self.journaled.range(range.clone()).map(|(_, row)| Ok(row.clone()));
        let mut sources: Vec<BoxedIterator<'a>> = vec![Box::new(journaled)];
        for run in &self.runs {
            let range = range.clone();
            let tables = overlapping(run, from, to).iter();
            sources.push(Box::new(tables.flat_map(move |table| table.range(range.clone()))));
        }
        MvccStream::new(Merger::new(sources))
            .filter(|row| !row.as_ref().is_ok_and(InternalValue::is_tombstone))
            .map(|row| row.map_err(|error| store_error("reading rows", error)))
    }
}

impl StoreView for ClosedStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let row = self.rows(key, &[key, &[0]].concat()).next().transpose()?;
        Ok(row.map(|(_, value)| value))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        visit_rows(self.merged(from, to), visit)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        visit_rows(self.merged(from, to).rev(), visit)
    }
}

fn visit_rows(
    rows: impl Iterator<Item = Result<InternalValue, StoreError>>,
    visit: RowVisitor<'_>,
) -> Result<(), StoreError> {
    for row in rows {
        let row = row?;
        if visit(&row.key.user_key, &row.value).is_break() {
            break;
        }
    }
    Ok(())
}
