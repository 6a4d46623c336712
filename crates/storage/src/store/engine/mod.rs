//! The store on disk: one LSM tree (the `lsm-tree` crate). Only this module uses the engine.
//!
//! - The Raft log is the write-ahead log, so the engine needs none. Each write adds sorted tables,
//!   atomically and durably.
//! - [`StateStore::merge`] merges the tables that pile up. The server calls it on a thread.
//! - The engine shares our byte strings (its feature `bytes_1`), so rows are not copied.

mod closed;
mod error;
mod files;
mod fjall;
pub mod fuzzing;
mod gaps;
mod garbage;
mod merge_watch;
mod options;
mod progress;
mod samples;
mod sizing;
mod tables;
#[cfg(test)]
mod tests;
mod verify;
mod writeback;

use super::row_cache::{RowCache, WrittenKeys};
use super::{CheckpointAdvice, RowWrite, StateStore, StoreError, StoreMemory, WriteBatch};
use crate::disk::{Disk, DiskError, FileDisk, KnownFiles, LostFile};
use bytes::Bytes;
use error::{is_damage, store_error};
use lsm_tree::compaction::Leveled;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, SeqNo, SequenceNumberCounter, Table, TableId,
};
use merge_watch::{MergeWatches, Merges};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::Duration;
use tables::Tables;
use writeback::Writeback;

pub use closed::ClosedStore;
pub use options::{Compression, EngineOptions};
pub use tables::EngineView;

/// Reads look into all runs. With more of them, a write waits for the merge, but only one pause per
/// run: a merge can take minutes.
const RUNS_SLOW: usize = 64;
const SLOW_PAUSE: Duration = Duration::from_millis(100);
const PAUSES_MAX: usize = 100;
/// With more, a write first merges tables itself. The engine stores their number in one byte.
const RUNS_MAX: usize = 220;
const RUNS_END: usize = 255;
const TABLES: &str = "tables";
/// The number of the current list of tables, and its checksum.
const CURRENT: &str = "current";

/// The store on disk. It closes when the last clone and the last view are dropped.
#[derive(Clone)]
pub struct EngineStore(Arc<Engine>);

struct Engine {
    /// Users take a clone. Its settings can change while no clone exists.
    tree: Mutex<AnyTree>,
    directory: PathBuf,
    options: EngineOptions,
    sizing: Mutex<sizing::Sizing>,
    /// The tables have all writes with lower numbers.
    next_number: SequenceNumberCounter,
    newest: Mutex<Arc<Tables>>,
    rows: RowCache,
    blocks: Arc<Cache>,
    merging: Mutex<Merging>,
    writing: Mutex<()>,
    /// Tables that are listed or that views still use. Dropping the last reference deletes the
    /// file, which readers must not wait for.
    held: Mutex<BTreeMap<TableId, Arc<Table>>>,
    /// Each write and merge reads it, so that no other tables than theirs are unfinished.
    unfinished: RwLock<()>,
    merges: Arc<Merges>,
    _lock: <FileDisk as Disk>::Lock,
}

/// The state that one merge leaves for the next.
#[derive(Default)]
struct Merging {
    garbage: garbage::Findings,
    shortage: Option<Shortage>,
}

/// A merge ran out of space. Each attempt fills the disk, so the next one waits for a change.
#[derive(Clone, Copy)]
struct Shortage {
    tables: SeqNo,
    free_bytes: u64,
}

impl EngineStore {
    /// Opens the store in `directory`, or creates it. Removes files that a crash left over.
    pub fn open(directory: &Path, options: EngineOptions) -> Result<EngineStore, StoreError> {
        let disk = FileDisk::open(directory)?;
        let lock = disk.lock().map_err(|error| match error {
            DiskError::Locked { .. } => StoreError::Locked(directory.display().to_string()),
            error => error.into(),
        })?;
        verify::find_list(directory)?;
        // The engine deletes the files that are not listed. First, the list must be durable.
        disk.sync_dir()?;
        let merges = Arc::<Merges>::default();
        let next_write = SequenceNumberCounter::new(1);
        let next_number = SequenceNumberCounter::new(1);
        let tree = options
            .configure(Config::new(directory, next_write.clone(), next_number.clone()))
            .with_compaction_filter_factory(Some(Arc::new(MergeWatches(Arc::clone(&merges)))))
            .open()
            .map_err(|error| store_error("opening", error))?;
        merges.writeback.get_or_init(|| Writeback::new(&tree));
        // The engine does not restore its numbers, which decide which of two values is newer.
        let next = tree.get_highest_seqno().unwrap_or_default() + 1;
        next_write.fetch_max(next);
        next_number.fetch_max(next);
        // A killed process may have left names that are not durable.
        FileDisk::open(directory.join(TABLES))?.sync_dir()?;
        disk.sync_dir()?;
        let mut held = BTreeMap::new();
        Ok(EngineStore(Arc::new(Engine {
            newest: Mutex::new(Tables::of(&tree, next_number.get(), &mut held)),
            held: Mutex::new(held),
            unfinished: RwLock::default(),
            directory: tree.tree_config().path.clone(),
            blocks: Arc::clone(&tree.tree_config().cache),
            tree: Mutex::new(tree),
            options,
            sizing: Mutex::default(),
            next_number,
            rows: RowCache::new(options.row_cache_bytes()),
            merging: Mutex::default(),
            writing: Mutex::default(),
            merges,
            _lock: lock,
        })))
    }

    /// Slows a write down while merges lag, and refuses it if the engine can take no more runs.
    fn wait_for_merges(&self) -> Result<(), StoreError> {
        let engine = &*self.0;
        for _ in 0..pause_count(engine.tree().l0_run_count()) {
            let is_merging = engine.merging.try_lock().is_err();
            if !is_merging {
                break;
            }
            #[expect(clippy::disallowed_methods, reason = "the simulation replaces the engine")]
            std::thread::sleep(SLOW_PAUSE);
        }
        while engine.tree().l0_run_count() >= RUNS_MAX {
            match self.merge() {
                Ok(true) => {}
                Err(error @ StoreError::Io { .. }) => return Err(error),
                // A damaged table cannot be merged, but the store can still be used.
                Ok(false) | Err(_) => break,
            }
        }
        if engine.tree().l0_run_count() >= RUNS_END {
            return Err(StoreError::DiskFull(io::Error::new(
                ErrorKind::StorageFull,
                "too many tables could not be merged",
            )));
        }
        Ok(())
    }
}

impl Engine {
    fn tree(&self) -> AnyTree {
        lock(&self.tree).clone()
    }

    fn tables(&self) -> Arc<Tables> {
        Arc::clone(&lock(&self.newest))
    }

    /// Shows readers the result of a write or a merge.
    fn publish(&self) {
        // With this lock, an older list cannot replace a newer one.
        let mut held = lock(&self.held);
        let number = self.next_number.get();
        // Each change takes a number. An unchanged list keeps the gaps that scans have found.
        if number == self.tables().number {
            return;
        }
        let tables = Tables::of(&self.tree(), number, &mut held);
        *lock(&self.newest) = tables;
    }

    fn error(&self, attempted: &str, error: lsm_tree::Error) -> StoreError {
        match store_error(attempted, error) {
            StoreError::DiskFull(source) if !self.is_list_in_force() => StoreError::Io {
                detail: format!("{attempted}: the disk is full"),
                source: Some(source),
            },
            error => error,
        }
    }

    /// Whether disk and memory have the same list of tables. After an error, a new one may be in
    /// force only on the disk.
    fn is_list_in_force(&self) -> bool {
        loop {
            let in_memory = self.tree().current_version().id();
            let on_disk = self.version_on_disk().ok();
            // Otherwise, another change has ended meanwhile.
            if in_memory == self.tree().current_version().id() {
                return on_disk == Some(in_memory);
            }
        }
    }

    /// Runs a write or a merge. If it fails, deletes the tables that it has not finished.
    fn change_tables<T>(
        &self,
        change: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let result = {
            let _unfinished = self.unfinished.read().expect("no thread panics with this lock");
            let result = change();
            self.publish();
            result
        };
        // If another change is in progress, it does this when it ends.
        if let Ok(_none_unfinished) = self.unfinished.try_write()
            && self.is_list_in_force()
        {
            // If it fails, the next change tries again.
            let _ = self.delete_unlisted();
        }
        result
    }

    /// Runs a merge, and deletes the tables that nothing uses any more.
    fn merge(&self, compact: impl FnOnce(SeqNo) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
        // Views have their own tables, so a merge keeps only the newest version of a row.
        let merged = self.change_tables(|| {
            compact(self.tables().number).map_err(|error| self.error("merging tables", error))
        });
        let cleaned = self
            .tree()
            .get_version_history_lock()
            .maintenance(&self.directory, self.tables().number);
        self.delete_unused();
        merged.and(cleaned.map_err(|error| self.error("removing merged tables", error)))
    }

    /// Merges one level, or collects garbage. Returns whether the tables have changed.
    fn merge_next(&self, garbage: &mut garbage::Findings) -> Result<bool, StoreError> {
        let before = self.tree().current_version().id();
        self.resize_blocks();
        let table_bytes = self.sizes().table_bytes;
        let strategy = Arc::new(Leveled::default().with_table_target_size(table_bytes));
        let merged = self.merge(|number| self.tree().compact(strategy, number));
        let has_changed = self.tree().current_version().id() != before;
        let is_usable = matches!(merged, Ok(()) | Err(StoreError::DiskFull(_)));
        let has_time = !has_changed || self.tree().l0_run_count() < RUNS_SLOW / 4;
        if is_usable && has_time && self.collect_garbage(garbage, !has_changed)? {
            return Ok(true);
        }
        merged.map(|()| has_changed)
    }

    fn delete_unused(&self) {
        // The files are deleted after the lock is released.
        let unused: Vec<_> =
            lock(&self.held).extract_if(.., |_, table| Arc::strong_count(table) == 1).collect();
        drop(unused);
    }

    /// Free and total bytes of the disk.
    fn space(&self) -> Option<(u64, u64)> {
        FileDisk::read_only(&self.directory).space()
    }

    fn delete_unlisted(&self) -> Result<(), DiskError> {
        let tables = FileDisk::read_only(self.directory.join(TABLES));
        let found: Vec<TableId> =
            tables.list()?.iter().filter_map(|name| name.parse().ok()).collect();
        let held = lock(&self.held);
        found
            .iter()
            .filter(|table| !held.contains_key(table))
            .try_for_each(|table| tables.remove(&table.to_string()))
    }

    fn version_on_disk(&self) -> Result<u64, DiskError> {
        let directory = FileDisk::read_only(&self.directory);
        let mut number = [0; 8];
        directory.read_at(&directory.open(CURRENT)?, 0, &mut number)?;
        Ok(u64::from_le_bytes(number))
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

    fn write(&self, mut batch: WriteBatch) -> Result<(), StoreError> {
        // The engine gives all rows of a write the same sequence number.
        batch.keep_last_of_each_key();
        self.write_sorted(&mut batch.into_writes().into_iter())
    }

    fn persist(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn write_sorted(&self, rows: &mut dyn Iterator<Item = RowWrite>) -> Result<(), StoreError> {
        let engine = &*self.0;
        self.wait_for_merges()?;
        let mut keys = WrittenKeys::default();
        let write = || {
            let tree = engine.tree();
            let mut tables = tree.ingestion()?;
            let mut writeback = Writeback::new(&tree);
            for RowWrite { key, value } in rows {
                keys.add(&key);
                writeback.add(key.len() + value.as_ref().map_or(0, Bytes::len));
                match value {
                    Some(value) => tables.write(key, value)?,
                    None => tables.write_tombstone(key)?,
                }
            }
            tables.finish()
        };
        let _writing = lock(&engine.writing);
        engine.resize_blocks();
        let written =
            engine.change_tables(|| write().map_err(|error| engine.error("writing tables", error)));
        engine.rows.remove(&keys);
        written
    }

    fn has_room(&self, bytes: usize) -> bool {
        // The log grows meanwhile. Without any space, even deletes could not be written.
        self.0.space().is_none_or(|(free, _)| free >= bytes as u64 / 2 * 3)
    }

    fn merge(&self) -> Result<bool, StoreError> {
        let engine = &*self.0;
        let mut merging = lock(&engine.merging);
        if engine.merges.is_stopped() {
            return Ok(false);
        }
        engine.delete_unused();
        let tables = engine.tables().number;
        let free_bytes = engine.space().map_or(0, |(free, _)| free);
        if let Some(shortage) = merging.shortage
            && shortage.tables == tables
            && free_bytes < shortage.free_bytes + engine.options.table_bytes.0 / 4
        {
            return Err(StoreError::DiskFull(ErrorKind::StorageFull.into()));
        }
        let measurement = engine.merges.progress.measure();
        let merged = engine.merge_next(&mut merging.garbage);
        match merged {
            Ok(true) => measurement.keep(),
            Err(StoreError::Io { source: Some(source), .. })
                if source.kind() == ErrorKind::Interrupted && !engine.merges.is_stopped() =>
            {
                // The merge has yielded. It begins again when no write uses the tree either.
                let _writing = lock(&engine.writing);
                engine.resize_blocks();
                return Ok(true);
            }
            Err(StoreError::DiskFull(_)) => {
                merging.shortage = Some(Shortage { tables, free_bytes })
            }
            Ok(false) | Err(_) => {}
        }
        if engine.merges.is_stopped() { Ok(false) } else { merged }
    }

    fn merge_progress(&self) -> Duration {
        self.0.merges.progress.get()
    }

    fn checkpoint_advice(&self) -> CheckpointAdvice {
        let runs = self.0.tables().unmerged_runs;
        let remaining = (runs >= RUNS_SLOW).then(|| RUNS_END.saturating_sub(runs) as u64);
        CheckpointAdvice { remaining, speeds_up_scans: false }
    }

    fn check_files(&self, known: &mut KnownFiles) -> Result<(), LostFile> {
        self.0.check_files(known)
    }

    fn stop_merging(&self) {
        self.0.merges.stop();
    }

    fn view(&self) -> Result<EngineView, StoreError> {
        Ok(EngineView { tables: self.0.tables(), _engine: Arc::clone(&self.0) })
    }

    fn disk_bytes(&self) -> u64 {
        self.0.tables().bytes()
    }

    fn memory(&self) -> StoreMemory {
        StoreMemory {
            recent_bytes: 0,
            cache_bytes: self.0.rows.bytes() + self.0.blocks.size(),
            index_bytes: self.0.tables().index_bytes(),
        }
    }
}

fn pause_count(runs: usize) -> usize {
    (runs + 1).saturating_sub(RUNS_SLOW).min(PAUSES_MAX)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with this lock")
}
