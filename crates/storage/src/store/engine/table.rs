//! One file of sorted rows, and the folder of all of them.

use super::merge::{Extent, Findings};
use super::sizing::Totals;
use super::{EngineOptions, TABLES, is_damage, store_error};
use crate::disk::{FileDisk, LostFile};
use crate::store::StoreError;
use lsm_tree::{Cache, Checksum, DescriptorTable, InternalValue, SeqNo, TableId, UserKey};
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, Release};

pub(super) struct Table {
    file: lsm_tree::Table,
    pub(super) listed: ListedTable,
    inode: u64,
    pub(super) totals: Totals,
    pub(super) findings: Findings,
    filter: Filter,
}

enum Filter {
    /// The cache of blocks has its parts.
    Partitioned,
    InMemory {
        _memory: FilterMemory,
    },
    /// It is whole, but does not fit or is damaged. The cache refuses large blocks, so each get
    /// would read all of it.
    Unused,
}

/// Counts in [`Folder::filter_bytes`] until it is dropped.
struct FilterMemory {
    bytes: u64,
    total: Arc<AtomicU64>,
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
    blocks: Arc<Cache>,
    files: Arc<DescriptorTable>,
    /// Of the whole filters in memory.
    filter_bytes: Arc<AtomicU64>,
    filter_bytes_max: u64,
}

impl Folder {
    pub(super) fn new(store: &Path, options: &EngineOptions) -> Folder {
        Folder {
            path: store.join(TABLES),
            blocks: Arc::new(Cache::with_capacity_bytes(options.block_cache_bytes())),
            files: Arc::new(DescriptorTable::new(options.open_tables_max)),
            filter_bytes: Arc::default(),
            filter_bytes_max: options.filter_bytes(),
        }
    }

    pub(super) fn cache_bytes(&self) -> u64 {
        self.blocks.size() + self.filter_bytes.load(Relaxed)
    }

    /// Views keep replaced tables with their filters. A further one might then stay unused.
    pub(super) fn has_room_for_filters(&self) -> bool {
        self.filter_bytes.load(Relaxed) < self.filter_bytes_max / 4 * 3
    }

    pub(super) fn disk(&self) -> FileDisk {
        FileDisk::read_only(&self.path)
    }

    pub(super) fn open(&self, listed: ListedTable) -> Result<Arc<Table>, StoreError> {
        let ListedTable { id, checksum, number_base } = listed;
        let path = self.path.join(id.to_string());
        let failed = |error| store_error(&format!("opening {}", path.display()), error);
        let inode = path.metadata().map_err(|error| failed(error.into()))?.ino();
        let recover = |loads_filter| {
            let blocks = Arc::clone(&self.blocks);
            let files = Some(Arc::clone(&self.files));
            let path = path.clone();
            lsm_tree::Table::recover(
                path,
                checksum,
                number_base,
                0,
                blocks,
                files,
                loads_filter,
                false,
            )
        };
        // Only an open table knows the size of its filter.
        let mut file = recover(false).map_err(failed)?;
        let filter = if file.regions.filter_tli.is_some() {
            Filter::Partitioned
        } else if let Some(memory) = self.reserve_filter(file.filter_size().into()) {
            match recover(true) {
                Ok(with_filter) => {
                    file = with_filter;
                    Filter::InMemory { _memory: memory }
                }
                Err(error) if is_damage(&error) => Filter::Unused,
                Err(error) => return Err(failed(error)),
            }
        } else {
            Filter::Unused
        };
        Ok(Arc::new(Table {
            totals: Totals::of(&file),
            file,
            listed,
            inode,
            findings: Findings::default(),
            filter,
        }))
    }

    fn reserve_filter(&self, bytes: u64) -> Option<FilterMemory> {
        let total_before = self.filter_bytes.fetch_add(bytes, Relaxed);
        let memory = FilterMemory { bytes, total: Arc::clone(&self.filter_bytes) };
        (total_before + bytes <= self.filter_bytes_max).then_some(memory)
    }

    pub(super) fn open_all(&self, runs: Vec<Vec<ListedTable>>) -> Result<Vec<Run>, StoreError> {
        runs.into_iter()
            .map(|run| run.into_iter().map(|table| self.open(table)).collect())
            .collect()
    }
}

impl Drop for FilterMemory {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

impl Table {
    /// The newest value or tombstone of a key. `hash` is that of the key for filters.
    pub(super) fn find(&self, key: &[u8], hash: u64) -> lsm_tree::Result<Option<InternalValue>> {
        if matches!(self.filter, Filter::Unused) {
            let key = UserKey::from(key);
            return self.range(key.clone()..=key).next().transpose();
        }
        self.get(key, SeqNo::MAX, hash)
    }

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
