//! The store on disk: an LSM tree of the tables of the `lsm-tree` crate.
//!
//! The Raft log is the write-ahead log, so the engine needs none. Each write adds sorted tables,
//! atomically and durably. The library shares our byte strings, so rows are not copied.
//!
//! | Module | Content |
//! |---|---|
//! | `table`, `output`, `sizing` | one table; writing new ones; their sizes |
//! | `tables`, `gaps`; `list` | the list of tables, which reads use; its file |
//! | `merge`, `space`, `reserve` | the steps of [`StateStore::compact`], and the space for them |
//! | `copies` | the rows of a replica as whole tables |
//! | `lengths` | the lengths of plain strings, for the puts that replace them |
//! | `closed`, `verify`, `fjall` | reading a store without changing it |

mod closed;
mod copies;
mod error;
mod fjall;
pub mod fuzzing;
mod gaps;
mod lengths;
mod list;
mod merge;
mod options;
mod output;
mod reserve;
mod sizing;
mod space;
mod table;
mod tables;
#[cfg(test)]
mod tests;
mod verify;

use super::row_cache::{RowCache, WrittenKeys};
use super::{
    CompactionPacer, CopySpace, MergePayments, MergeStatus, RowWrite, StateStore, StoreError,
    StoreMemory, WriteBatch,
};
use crate::disk::{Disk, DiskError, FileDisk, LostFile};
use bytes::Bytes;
use error::{disk_full, is_damage, store_error};
use lengths::Lengths;
use list::ListFile;
use lsm_tree::{SeqNo, TableId};
use merge::{LEVELS, Merges};
use output::Output;
use reserve::Reserve;
use space::Space;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard};
use table::{Folder, Run, Table};
use tables::{Change, Tables};

pub use closed::ClosedStore;
pub use copies::Load;
pub use options::{Compression, EngineOptions};
pub use tables::EngineView;

/// The list has one byte for the number of checkpoints.
const RUNS_END: usize = 255;
pub const TABLES: &str = "tables";
/// The number of the current list of tables, and its checksum.
const CURRENT: &str = "current";

/// The store on disk. It closes when the last clone and the last view are dropped.
#[derive(Clone)]
pub struct EngineStore(Arc<Engine>);

/// Locks are taken in the order of the fields.
struct Engine {
    /// The highest sequence number. A write holds it, so a newer run has higher numbers.
    last_number: Mutex<SeqNo>,
    merges: Merges,
    list: Mutex<ListFile<FileDisk>>,
    newest: Mutex<Arc<Tables>>,
    /// Replaced tables. The last reference deletes the file, which readers must not wait for.
    unlisted: Mutex<Vec<Arc<Table>>>,
    reserve: Reserve,
    directory: PathBuf,
    disk: FileDisk,
    folder: Folder,
    options: EngineOptions,
    rows: RowCache,
    lengths: Lengths,
    next_table: AtomicU64,
    checked_tables: AtomicUsize,
    #[cfg(test)]
    faults: tests::Faults,
    _lock: <FileDisk as Disk>::Lock,
}

impl EngineStore {
    /// Opens the store in `directory`, or creates it. Removes files that a crash left over.
    pub fn open(directory: &Path, options: EngineOptions) -> Result<EngineStore, StoreError> {
        let disk = FileDisk::open(directory)?;
        let lock = disk.lock().map_err(|error| match error {
            DiskError::Locked { .. } => StoreError::Locked(directory.display().to_string()),
            error => error.into(),
        })?;
        let found = verify::find_list(directory)?;
        let listed =
            found.map_or(Ok(vec![Vec::new(); LEVELS]), |number| list::read(&disk, number))?;
        let folder = Folder::new(directory, &options);
        let tables = Tables::new(folder.open_all(listed)?);

        // A killed process may have left a list that is not durable yet.
        FileDisk::open(&folder.path)?.sync_dir()?;
        disk.sync_dir()?;
        let mut list = ListFile {
            disk: FileDisk::open(directory)?,
            number: found.unwrap_or(0),
            is_in_doubt: false,
        };
        if found.is_none() {
            list.replace(&tables.listed())?;
        }
        list.remove_others()?;
        let ids = BTreeSet::from_iter(tables.iter().map(|table| table.id()));
        for name in folder.disk().list()? {
            if name.parse::<TableId>().is_ok_and(|id| !ids.contains(&id)) {
                folder.disk().remove(&name)?;
            }
        }
        let engine = Engine {
            last_number: Mutex::new(
                tables.iter().map(|table| table.get_highest_seqno()).max().unwrap_or(0),
            ),
            merges: Merges::default(),
            list: Mutex::new(list),
            newest: Mutex::new(Arc::new(tables)),
            unlisted: Mutex::default(),
            reserve: Reserve::default(),
            directory: directory.to_owned(),
            disk,
            folder,
            options,
            rows: RowCache::new(options.row_cache_bytes()),
            lengths: Lengths::new(options.length_bytes()),
            next_table: ids.last().map_or(0, |id| id + 1).into(),
            checked_tables: AtomicUsize::default(),
            #[cfg(test)]
            faults: tests::Faults::default(),
            _lock: lock,
        };
        engine.adopt_backlog();
        Ok(EngineStore(Arc::new(engine)))
    }
}

impl Engine {
    fn tables(&self) -> Arc<Tables> {
        Arc::clone(&lock(&self.newest))
    }

    /// Makes a change durable, and then shows it to readers.
    fn change(&self, change: Change) -> Result<(), StoreError> {
        assert!(change.keeps_rows || self.rows.period().is_none(), "the cache knows of the change");
        self.pass_fault_point()?;
        let mut list = lock(&self.list);
        let old = self.tables();
        let new = old.after(&change);
        if new.checkpoints() > RUNS_END {
            return Err(disk_full());
        }
        let replaced = list.replace(&new.listed());
        if replaced.is_ok() || list.is_in_doubt {
            change.added.iter().for_each(|table| table.keep_file());
        }
        let drops_rows = !change.keeps_rows && !change.removed.is_empty();
        if replaced.is_err() && drops_rows {
            self.reserve.release();
        }
        replaced?;
        *lock(&self.newest) = Arc::new(new);
        let moved = BTreeSet::from_iter(change.added.iter().map(|table| table.id()));
        let removed = change.removed.into_iter().filter(|table| !moved.contains(&table.id()));
        lock(&self.unlisted).extend(removed.inspect(|table| table.delete_on_drop()));
        drop(list);
        self.renew_price();
        Ok(())
    }

    /// Its rows must have the highest sequence number.
    fn add_run(&self, added: Run) -> Result<(), StoreError> {
        let rows = added.iter().map(|table| table.metadata.item_count).sum();
        self.change(Change { removed: Vec::new(), added, run: None, keeps_rows: false })?;
        self.merges.note_checkpoint(rows);
        self.count_backlog();
        Ok(())
    }

    /// Runs a change of the rows from `from` (inclusive) to `to` (exclusive) that is not a write.
    fn change_range<T>(&self, from: &[u8], to: &[u8], change: impl FnOnce() -> T) -> T {
        let write = self.rows.begin_write();
        let result = change();
        write.end_for_range(from, to);
        self.lengths.clear();
        result
    }

    fn delete_unused(&self) {
        // The files are deleted after the lock is released.
        let unused: Vec<_> =
            lock(&self.unlisted).extract_if(.., |table| Arc::strong_count(table) == 1).collect();
        drop(unused);
    }

    fn space(&self) -> Space {
        #[cfg(test)]
        if let Some(space) = self.faults.space(self) {
            return space;
        }
        let reported = self.disk.space().filter(|(_, total)| *total > 0);
        let (free, total) = reported.unwrap_or((u64::MAX / 2, u64::MAX / 2));
        Space { free, usable: self.disk.space_of_root().unwrap_or(0).max(free), total }
    }

    /// Tests add errors, crashes and concurrent writes here.
    fn pass_fault_point(&self) -> Result<(), StoreError> {
        #[cfg(test)]
        self.faults.pass(self)?;
        Ok(())
    }
}

impl StateStore for EngineStore {
    type View = EngineView;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.rows.get(key, || self.0.tables().get(key))
    }

    fn get_cached(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.0.rows.find(key)
    }

    fn get_once(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.rows.find(key).map_or_else(|| self.0.tables().get(key), Ok)
    }

    fn plain_length(&self, key: &[u8]) -> Option<u16> {
        self.0.lengths.find(key)
    }

    fn write(&self, mut batch: WriteBatch) -> Result<(), StoreError> {
        // The engine gives all rows of a write the same sequence number.
        batch.keep_last_of_each_key();
        self.write_sorted(&mut batch.writes().into_iter())
    }

    fn persist(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn write_sorted(&self, rows: &mut dyn Iterator<Item = RowWrite>) -> Result<(), StoreError> {
        let engine = &*self.0;
        // After damage, no merge does that.
        engine.delete_unused();
        let mut number = lock(&engine.last_number);
        engine.wait_for_place(&number)?;
        *number += 1;
        let mut keys = WrittenKeys::default();
        let mut output = Output::new(engine, 0);
        output.number_base = *number;
        let written = rows
            .inspect(|row| keys.add(&row.key))
            .inspect(|row| engine.lengths.note(row))
            .try_for_each(|row| output.add_new(row));
        let write = engine.rows.begin_write();
        let written = written.and_then(|()| engine.add_run(output.take()?));
        write.end_for_keys(&keys);
        if written.is_err() {
            engine.lengths.clear();
        }
        written
    }

    fn begin_load(&self) -> Option<Load> {
        Load::begin(Arc::clone(&self.0))
    }

    fn is_durable(&self, _key: &[u8]) -> bool {
        true
    }

    fn has_tables_within(&self, prefix: &[u8]) -> bool {
        self.0.has_tables_within(prefix)
    }

    fn ask_merge_for_tables(&self, prefix: &[u8]) -> bool {
        self.0.ask_merge_for_tables(prefix)
    }

    fn drop_tables_within(&self, prefix: &[u8]) -> Result<(), StoreError> {
        self.0.drop_tables_within(prefix)
    }

    fn has_room(&self, bytes: usize) -> bool {
        // The log grows meanwhile. Without any space, even deletes could not be written.
        self.0.space().usable >= bytes as u64 / 2 * 3
    }

    fn copy_space(&self) -> CopySpace {
        let reserve = self.0.reserve.bytes();
        self.0.space().for_copy(reserve)
    }

    fn release_reserve(&self) {
        self.0.reserve.release();
    }

    fn compact(&self) -> Result<bool, StoreError> {
        self.0.merge_next()
    }

    fn merge_payments(&self) -> Option<MergePayments> {
        self.0.merges.brake.payments()
    }

    fn set_compaction_pacer(&self, pacer: Box<dyn CompactionPacer>) {
        *lock(&self.0.merges.pacer) = Some(pacer);
    }

    fn merge_status(&self) -> MergeStatus {
        self.0.merges.status()
    }

    fn check_files(&self) -> Result<(), LostFile> {
        self.0.check_files()
    }

    fn stop_compacting(&self) {
        self.0.merges.stop();
    }

    fn view(&self) -> Result<EngineView, StoreError> {
        let period = self.0.rows.period();
        Ok(EngineView {
            period,
            tables: self.0.tables(),
            engine: Arc::clone(&self.0),
            prefix: Vec::new(),
        })
    }

    fn disk_bytes(&self) -> u64 {
        self.0.tables().totals.file_bytes
    }

    fn memory(&self) -> StoreMemory {
        let Engine { rows, lengths, folder, .. } = &*self.0;
        StoreMemory {
            recent_bytes: 0,
            cache_bytes: rows.bytes() + lengths.bytes() + folder.cache_bytes(),
            index_bytes: self.0.tables().totals.memory_bytes,
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with this lock")
}
