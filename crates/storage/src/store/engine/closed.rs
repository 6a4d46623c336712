//! Reads a store without changing any file. The engine cannot: it deletes leftovers when it opens.

use super::tables::overlapping;
use super::verify::{find_list, verify_tree};
use super::{TABLES, store_error};
use crate::disk::{Disk, FileDisk};
use crate::store::{RowVisitor, StoreError, StoreView};
use crate::verify::Audience;
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, Reader};
use lsm_tree::merge::{BoxedIterator, Merger};
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::{Cache, Checksum, DescriptorTable, InternalValue, SeqNo, Table, TableId, UserKey};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const CACHE_BYTES: u64 = 4 << 20;
const OPEN_FILES_MAX: usize = 256;

/// The rows of a store that no process writes to.
#[derive(Default)]
pub struct ClosedStore {
    /// `None` if the store was never completely created.
    directory: Option<PathBuf>,
    runs: Vec<Vec<Arc<Table>>>,
    /// Writes that are in no table yet. Only a store of release 0.1 has any.
    pub(super) journaled: BTreeMap<UserKey, InternalValue>,
}

/// An item of the engine's list of tables.
struct ListedTable {
    id: TableId,
    checksum: Checksum,
    /// Is added to the sequence numbers of its rows.
    number_base: SeqNo,
}

impl ClosedStore {
    /// A store that does not exist has no rows.
    pub fn read(directory: &Path) -> Result<ClosedStore, StoreError> {
        let list = if directory.exists() { find_list(directory)? } else { None };
        let Some(list) = list else { return Ok(ClosedStore::default()) };
        let cache = Arc::new(Cache::with_capacity_bytes(CACHE_BYTES));
        let files = Arc::new(DescriptorTable::new(OPEN_FILES_MAX));
        let open = |ListedTable { id, checksum, number_base }| {
            let path = directory.join(TABLES).join(id.to_string());
            let attempted = format!("opening {}", path.display());
            let files = Some(Arc::clone(&files));
            Table::recover(path, checksum, number_base, 0, Arc::clone(&cache), files, false, false)
                .map(Arc::new)
                .map_err(|error| store_error(&attempted, error))
        };
        let mut runs = Vec::new();
        for run in read_list(directory, &list)? {
            runs.push(run.into_iter().map(open).collect::<Result<_, _>>()?);
        }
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

    /// Keys and values from `from` (inclusive) to `to` (exclusive). The box keeps the merge in this
    /// crate: some callers are not optimized.
    pub fn rows<'a>(
        &'a self,
        from: &[u8],
        to: &[u8],
    ) -> Box<dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>> + 'a> {
        let rows = self.merged(from, to);
        Box::new(rows.map(|row| row.map(|row| (row.key.user_key.into(), row.value.into()))))
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten().map(Arc::as_ref)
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

/// The tables of each run. The list matches its checksum, so any other layout is another format.
fn read_list(directory: &Path, name: &str) -> Result<Vec<Vec<ListedTable>>, StoreError> {
    let disk = FileDisk::read_only(directory);
    let unknown = || StoreError::Format(format!("the list of tables {}", disk.path(name)));
    let archive = sfa::Reader::new(directory.join(name)).map_err(|_| unknown())?;
    let section = archive.toc().section(b"tables").ok_or_else(unknown)?;
    let mut bytes = vec![0; section.len() as usize];
    disk.read_at(&disk.open(name)?, section.pos(), &mut bytes)?;
    decode_runs(Reader::new(bytes.into())).map_err(|_| unknown())
}

fn decode_runs(mut reader: Reader) -> Result<Vec<Vec<ListedTable>>, DecodeError> {
    let mut runs = Vec::new();
    for _ in 0..reader.u8("levels")? {
        for _ in 0..reader.u8("runs")? {
            let count = reader.u32("tables")?;
            runs.push((0..count).map(|_| decode_table(&mut reader)).collect::<Result<_, _>>()?);
        }
    }
    reader.finish()?;
    Ok(runs)
}

fn decode_table(reader: &mut Reader) -> Result<ListedTable, DecodeError> {
    let id = reader.u64("table")?;
    reader.u8("kind of checksum")?;
    let checksum = Checksum::from_raw(reader.u128("checksum")?);
    Ok(ListedTable { id, checksum, number_base: reader.u64("sequence number")? })
}
