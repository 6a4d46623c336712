//! The store on disk: one LSM tree (the `lsm-tree` crate). Only this module uses the engine.
//!
//! - The Raft log is the write-ahead log, so the engine needs none. Each write adds sorted tables,
//!   atomically and durably.
//! - [`StateStore::compact`] compacts the tables that pile up. The server calls it on a thread.
//! - The engine shares our byte strings (its feature `bytes_1`), so rows are not copied.

mod closed;
mod compaction_watch;
mod error;
mod files;
mod fjall;
pub mod fuzzing;
mod gaps;
mod garbage;
mod options;
mod pacing;
mod progress;
mod samples;
mod sizing;
mod tables;
#[cfg(test)]
mod tests;
mod verify;
mod writeback;

use super::row_cache::{RowCache, WrittenKeys};
use super::{
    CheckpointAdvice, CompactionPacer, RowWrite, StateStore, StoreError, StoreMemory, WriteBatch,
};
use crate::disk::{Disk, DiskError, FileDisk, KnownFiles, LostFile};
use bytes::Bytes;
use compaction_watch::{CompactionWatches, Compactions};
use error::{is_damage, store_error};
use lsm_tree::compaction::Leveled;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, SeqNo, SequenceNumberCounter, Table, TableId,
};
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

/// Reads look into all runs. With more of them, a write waits for the compaction, but only one
/// pause per run: a compaction can take minutes.
const RUNS_SLOW: usize = 64;
const SLOW_PAUSE: Duration = Duration::from_millis(100);
const PAUSES_MAX: usize = 100;
/// With more, a write first compacts tables itself. The engine stores their number in one byte.
const RUNS_MAX: usize = 220;
const RUNS_END: usize = 255;
pub const TABLES: &str = "tables";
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
    compacting: Mutex<CompactionState>,
    writing: Mutex<()>,
    /// Tables that are listed or that views still use. Dropping the last reference deletes the
    /// file, which readers must not wait for.
    held: Mutex<BTreeMap<TableId, Arc<Table>>>,
    /// Each write and compaction reads it, so that no other tables than theirs are unfinished.
    unfinished: RwLock<()>,
    compactions: Arc<Compactions>,
    _lock: <FileDisk as Disk>::Lock,
}

/// The state that one compaction leaves for the next.
#[derive(Default)]
struct CompactionState {
    garbage: garbage::Findings,
    shortage: Option<Shortage>,
}

/// A compaction ran out of space. Each attempt fills the disk, so the next one waits for a change.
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
        let compactions = Arc::<Compactions>::default();
        let next_write = SequenceNumberCounter::new(1);
        let next_number = SequenceNumberCounter::new(1);
        let tree = options
            .configure(Config::new(directory, next_write.clone(), next_number.clone()))
            .with_compaction_filter_factory(Some(Arc::new(CompactionWatches(Arc::clone(
                &compactions,
            )))))
            .open()
            .map_err(|error| store_error("opening", error))?;
        compactions.pacing.note_runs(tree.l0_run_count());
        compactions.writeback.get_or_init(|| Writeback::new(&tree));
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
            compacting: Mutex::default(),
            writing: Mutex::default(),
            compactions,
            _lock: lock,
        })))
    }

    /// Slows a write down while compactions lag, and refuses it if the engine can take no more
    /// runs.
    fn wait_for_compactions(&self) -> Result<(), StoreError> {
        let engine = &*self.0;
        for _ in 0..pause_count(engine.tree().l0_run_count()) {
            let is_compacting = engine.compacting.try_lock().is_err();
            if !is_compacting {
                break;
            }
            #[expect(clippy::disallowed_methods, reason = "the simulation replaces the engine")]
            std::thread::sleep(SLOW_PAUSE);
        }
        while engine.tree().l0_run_count() >= RUNS_MAX {
            match self.compact() {
                Ok(true) => {}
                Err(error @ StoreError::Io { .. }) => return Err(error),
                // A damaged table cannot be compacted, but the store can still be used.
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

    /// Shows readers the result of a write or a compaction.
    fn publish(&self) {
        // With this lock, an older list cannot replace a newer one.
        let mut held = lock(&self.held);
        let number = self.next_number.get();
        // Each change takes a number. An unchanged list keeps the gaps that scans have found.
        if number == self.tables().number {
            return;
        }
        let tables = Tables::of(&self.tree(), number, &mut held);
        self.compactions.pacing.note_runs(tables.uncompacted_runs);
        self.compactions.pacing.note_size(tables.bytes());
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

    /// Runs a write or a compaction. If it fails, deletes the tables that it has not finished.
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

    /// Runs a compaction, and deletes the tables that nothing uses any more.
    fn compact(
        &self,
        compact: impl FnOnce(SeqNo) -> lsm_tree::Result<()>,
    ) -> Result<(), StoreError> {
        // Views have their own tables, so a compaction keeps only the newest version of a row.
        let compacted = self.change_tables(|| {
            compact(self.tables().number).map_err(|error| self.error("merging tables", error))
        });
        let cleaned = self
            .tree()
            .get_version_history_lock()
            .maintenance(&self.directory, self.tables().number);
        self.delete_unused();
        compacted.and(cleaned.map_err(|error| self.error("removing merged tables", error)))
    }

    /// Compacts one level, or collects garbage. Returns whether the tables have changed.
    fn compact_next(&self, garbage: &mut garbage::Findings) -> Result<bool, StoreError> {
        let before = self.tree().current_version().id();
        self.resize_blocks();
        let table_bytes = self.sizes().table_bytes;
        let strategy = Arc::new(Leveled::default().with_table_target_size(table_bytes));
        let compacted = self.compact(|number| self.tree().compact(strategy, number));
        let has_changed = self.tree().current_version().id() != before;
        let is_usable = matches!(compacted, Ok(()) | Err(StoreError::DiskFull(_)));
        let has_time = !has_changed || self.tree().l0_run_count() < RUNS_SLOW / 4;
        if is_usable && has_time && self.collect_garbage(garbage, !has_changed)? {
            return Ok(true);
        }
        compacted.map(|()| has_changed)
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

    fn get_once(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.rows.find(key).map_or_else(|| self.0.tables().get(key), Ok)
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
        self.wait_for_compactions()?;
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

    fn compact(&self) -> Result<bool, StoreError> {
        let engine = &*self.0;
        let mut compacting = lock(&engine.compacting);
        if engine.compactions.is_stopped() {
            return Ok(false);
        }
        engine.delete_unused();
        let tables = engine.tables().number;
        let free_bytes = engine.space().map_or(0, |(free, _)| free);
        if let Some(shortage) = compacting.shortage
            && shortage.tables == tables
            && free_bytes < shortage.free_bytes + engine.options.table_bytes.0 / 4
        {
            return Err(StoreError::DiskFull(ErrorKind::StorageFull.into()));
        }
        let measurement = engine.compactions.progress.measure();
        let compacted = engine.compact_next(&mut compacting.garbage);
        match compacted {
            Ok(true) => measurement.keep(),
            Err(StoreError::Io { source: Some(source), .. })
                if source.kind() == ErrorKind::Interrupted && !engine.compactions.is_stopped() =>
            {
                // The compaction has yielded. It begins again when no write uses the tree either.
                let _writing = lock(&engine.writing);
                engine.resize_blocks();
                return Ok(true);
            }
            Err(StoreError::DiskFull(_)) => {
                compacting.shortage = Some(Shortage { tables, free_bytes })
            }
            Ok(false) | Err(_) => {}
        }
        if engine.compactions.is_stopped() { Ok(false) } else { compacted }
    }

    fn set_compaction_pacer(&self, pacer: Box<dyn CompactionPacer>) {
        self.0.compactions.pacing.set_pacer(pacer);
    }

    fn compaction_progress(&self) -> Duration {
        self.0.compactions.progress.get()
    }

    fn checkpoint_advice(&self) -> CheckpointAdvice {
        let runs = self.0.tables().uncompacted_runs;
        let remaining = (runs >= RUNS_SLOW).then(|| RUNS_END.saturating_sub(runs) as u64);
        CheckpointAdvice { remaining, ..CheckpointAdvice::default() }
    }

    fn check_files(&self, known: &mut KnownFiles) -> Result<(), LostFile> {
        self.0.check_files(known)
    }

    fn stop_compacting(&self) {
        self.0.compactions.stop();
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
