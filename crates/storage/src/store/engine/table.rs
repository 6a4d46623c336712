//! One file of sorted rows, and the folder of all of them.

use super::merge::{Extent, Findings};
use super::sizing::Totals;
use super::{TABLES, store_error};
use crate::disk::{FileDisk, LostFile};
use crate::store::StoreError;
use lsm_tree::{Cache, Checksum, DescriptorTable, InternalValue, SeqNo, TableId};
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Release;

pub(super) struct Table {
    file: lsm_tree::Table,
    pub(super) listed: ListedTable,
    inode: u64,
    pub(super) totals: Totals,
    pub(super) findings: Findings,
}

/// Sorted tables that do not overlap.
pub(super) type Run = Vec<Arc<Table>>;

/// An item of the list of tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ListedTable {
    pub(super) id: TableId,
    pub(super) checksum: Checksum,
    /// Is added to the sequence numbers of its rows. A scan takes the highest number of a key.
    pub(super) number_base: SeqNo,
}

pub(super) struct Folder {
    pub(super) path: PathBuf,
    pub(super) blocks: Arc<Cache>,
    files: Arc<DescriptorTable>,
}

impl Folder {
    pub(super) fn new(store: &Path, cache_bytes: u64, open_files_max: usize) -> Folder {
        Folder {
            path: store.join(TABLES),
            blocks: Arc::new(Cache::with_capacity_bytes(cache_bytes)),
            files: Arc::new(DescriptorTable::new(open_files_max)),
        }
    }

    pub(super) fn disk(&self) -> FileDisk {
        FileDisk::read_only(&self.path)
    }

    pub(super) fn open(&self, listed: ListedTable) -> Result<Arc<Table>, StoreError> {
        let ListedTable { id, checksum, number_base } = listed;
        let path = self.path.join(id.to_string());
        let failed = |error| store_error(&format!("opening {}", path.display()), error);
        let inode = path.metadata().map_err(|error| failed(error.into()))?.ino();
        let (blocks, files) = (Arc::clone(&self.blocks), Some(Arc::clone(&self.files)));
        let file = lsm_tree::Table::recover(
            path.clone(),
            checksum,
            number_base,
            0,
            blocks,
            files,
            false,
            false,
        )
        .map_err(failed)?;
        Ok(Arc::new(Table {
            totals: Totals::of(&file),
            file,
            listed,
            inode,
            findings: Findings::default(),
        }))
    }

    pub(super) fn open_all(&self, runs: Vec<Vec<ListedTable>>) -> Result<Vec<Run>, StoreError> {
        runs.into_iter()
            .map(|run| run.into_iter().map(|table| self.open(table)).collect())
            .collect()
    }
}

impl Table {
    /// Lets the last reference delete the file. No list on the disk may have the table.
    pub(super) fn delete_on_drop(&self) {
        self.file.is_deleted.store(true, Release);
    }

    pub(super) fn keep_file(&self) {
        self.file.is_deleted.store(false, Release);
    }

    /// Reads the file from start to end, past the cache.
    pub(super) fn all_rows(&self) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> + use<> {
        let (rows, error) = match self.scan() {
            Ok(rows) => (Some(rows), None),
            Err(error) => (None, Some(Err(error))),
        };
        error.into_iter().chain(rows.into_iter().flatten())
    }

    /// Checks that the next start would find this file.
    pub(super) fn check_file(&self) -> Result<(), LostFile> {
        match LostFile::detect(&self.path, self.path.metadata())? {
            Some(found) if found.ino() != self.inode => Err(LostFile(self.path.to_path_buf())),
            _ => Ok(()),
        }
    }
}

impl Deref for Table {
    type Target = lsm_tree::Table;

    fn deref(&self) -> &lsm_tree::Table {
        &self.file
    }
}

impl Extent for Arc<Table> {
    fn first_key(&self) -> &[u8] {
        self.metadata.key_range.min()
    }

    fn last_key(&self) -> &[u8] {
        self.metadata.key_range.max()
    }

    fn row_bytes(&self) -> u64 {
        self.totals.row_bytes
    }

    fn file_bytes(&self) -> u64 {
        self.totals.file_bytes
    }
}
