//! The store on disk: one LSM tree (the `lsm-tree` crate). Only this file uses the engine.
//!
//! - The Raft log is the write-ahead log, so the engine needs none. Each write adds sorted tables,
//!   atomically and durably.
//! - [`StateStore::merge`] merges the tables that pile up. The server calls it on a thread.
//! - The engine shares our byte strings (its feature `bytes_1`), so rows are not copied.
//!
//! The engine trusts its list of tables and may panic if the list is damaged. So
//! [`EngineStore::open`] first compares it with its checksum.

use super::row_cache::RowCache;
use super::{RowVisitor, RowWrite, StateStore, StoreError, StoreView, WriteBatch};
use crate::disk::{Disk, DiskError, FileDisk};
use crate::verify::{Audience, FileUse, Finding, READ_BYTES, Silent};
use bytes::Bytes;
use flotilla_types::ByteSize;
use lsm_tree::compaction::Leveled;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::config::PinningPolicy;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, Guard, SeqNo, SequenceNumberCounter, Table, TableId};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use xxhash_rust::xxh3::Xxh3;

/// A write first merges tables if there are more runs. Reads look into all of them, and the engine
/// stores their number in one byte.
const RUNS_MAX: usize = 64;
const RUNS_END: usize = 250;
/// A merge ends if less space is free. On a small file system, it is a part of it.
const MERGE_FREE_BYTES_MIN: u64 = 64 << 20;
const MERGE_FREE_PART_MIN: u64 = 32;
/// With less free space, deletes start a merge of all tables. It is slightly more than a node needs to accept puts.
const LOW_FREE_BYTES: u64 = 300 << 20;
const LOW_FREE_PART: u64 = 7;
const TABLE_BYTES: u64 = 64 << 20;
const TABLES: &str = "tables";
/// The disk writes each part of this size at once. Otherwise the sync at the end of a table would block those of the Raft log.
const PART_BYTES: usize = 1 << 20;
/// The number of the current list of tables, and its checksum.
const CURRENT: &str = "current";
const RESEED: &str = "start the node: it sets the damaged store aside and replaces its replicas from other nodes";

#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// Three eighths are for single rows, the rest for blocks of tables.
    pub cache_bytes: ByteSize,
}

/// The store on disk. It closes when the last clone and the last view are dropped.
#[derive(Clone)]
pub struct EngineStore(Arc<Engine>);

struct Engine {
    tree: AnyTree,
    /// Views see all writes with lower numbers.
    next_number: SequenceNumberCounter,
    readers: Mutex<Readers>,
    rows: RowCache,
    merging: Mutex<()>,
    /// Tables that are or were listed. Views may still use them.
    listed: Mutex<BTreeSet<TableId>>,
    /// Each write and merge reads it, so that no other tables than theirs are unfinished.
    unfinished: RwLock<()>,
    stop: Stop,
    _lock: <FileDisk as Disk>::Lock,
}

struct Readers {
    newest: Arc<Tables>,
    /// The open views by their number, with their count.
    views: BTreeMap<SeqNo, usize>,
}

/// Our own list of tables. The engine locks its list while it syncs and deletes files, so reads of single rows avoid that one.
struct Tables {
    /// They have all writes with lower numbers.
    number: SeqNo,
    /// The newest run first. The tables of a run are sorted and do not overlap.
    runs: Vec<Vec<Table>>,
}

/// A view of the store on disk. While it exists, merges keep the rows that it sees.
pub struct EngineView {
    engine: Arc<Engine>,
    tables: Arc<Tables>,
}

/// Ends the merge that is in progress.
#[derive(Clone, Debug, Default)]
struct Stop(Arc<AtomicBool>);

/// The engine passes each row of a merge to it.
struct MergeWatch {
    stop: Stop,
    writeback: Writeback,
}

/// Passes tables to the disk while they are written.
#[derive(Clone)]
struct Writeback {
    tables: PathBuf,
    unwritten_bytes: usize,
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions { cache_bytes: ByteSize(32 << 20) }
    }
}

impl EngineStore {
    /// Opens the store in `folder`, or creates it. Removes files that a crash left over.
    pub fn open(folder: &Path, options: EngineOptions) -> Result<EngineStore, StoreError> {
        let disk = FileDisk::open(folder)?;
        let lock = disk.lock().map_err(|error| match error {
            DiskError::Locked { .. } => StoreError::Locked(folder.display().to_string()),
            error => error.into(),
        })?;
        let names = disk.list()?;
        if names.iter().any(|name| name == "keyspaces") {
            return Err(StoreError::Format("a development version before 0.2 wrote it, and it cannot be converted".to_owned()));
        }
        match names.iter().any(|name| name == CURRENT) {
            true => verify_list(&disk, &mut Silent)?,
            false if has_tables(folder)? => return Err(StoreError::Damaged(format!("the file {} is missing", disk.path(CURRENT)))),
            false => {}
        }
        // The engine deletes the files that are not listed. First, the list must be durable.
        disk.sync_dir()?;
        let stop = Stop::default();
        let (next_write, next_number) = (SequenceNumberCounter::new(1), SequenceNumberCounter::new(1));
        let tree = Config::new(folder, next_write.clone(), next_number.clone())
            .use_cache(Arc::new(Cache::with_capacity_bytes(options.cache_bytes.0 / 8 * 5)))
            // The cache refuses large blocks, the more cores the sooner. Each read would load a whole index again.
            .index_block_partitioning_policy(PinningPolicy::all(true))
            .filter_block_partitioning_policy(PinningPolicy::all(true))
            .with_compaction_filter_factory(Some(Arc::new(MergeWatch { stop: stop.clone(), writeback: Writeback::new(folder) })))
            .open()
            .map_err(|error| store_error("opening", error))?;
        // The engine does not restore its numbers, which decide which of two values is newer.
        let next = tree.get_highest_seqno().unwrap_or_default() + 1;
        next_write.fetch_max(next);
        next_number.fetch_max(next);
        // A killed process may have left names that are not durable.
        FileDisk::open(folder.join(TABLES))?.sync_dir()?;
        disk.sync_dir()?;
        let listed = tree.current_version().iter_tables().map(Table::id).collect();
        Ok(EngineStore(Arc::new(Engine {
            listed: Mutex::new(listed),
            unfinished: RwLock::default(),
            readers: Mutex::new(Readers { newest: Tables::of(&tree, next_number.get()), views: BTreeMap::new() }),
            tree,
            next_number,
            rows: RowCache::new(options.cache_bytes.0 / 8 * 3),
            merging: Mutex::default(),
            stop,
            _lock: lock,
        })))
    }

    /// Compares all files with their checksums. Fails if one is damaged.
    pub fn verify(&self, audience: &mut dyn Audience) -> Result<(), StoreError> {
        verify_list(&FileDisk::read_only(&self.0.tree.tree_config().path), audience)?;
        let folder = FileDisk::read_only(self.0.tree.tree_config().path.join(TABLES));
        let mut result = Ok(());
        for table in self.0.tree.current_version().iter_tables() {
            let name = table.id().to_string();
            let damage = match checksum(&folder, &name, audience) {
                Ok((_, checksum)) if checksum == table.checksum().into_u128() => continue,
                Ok((length, _)) => Finding::damage(folder.path(&name), 0..length, "the table does not match its checksum", RESEED),
                Err(error) => Finding::unreadable(folder.path(&name), &error),
            };
            result = Err(StoreError::Damaged(format!("{}: {}", damage.file, damage.what)));
            audience.finding(damage);
        }
        result
    }
}

impl Engine {
    /// Present and future views see at least the writes before this number.
    fn oldest_number(&self) -> SeqNo {
        let readers = lock(&self.readers);
        readers.views.keys().next().copied().unwrap_or(readers.newest.number)
    }

    /// Shows readers the result of a write or a merge. Number and list match, because only one write runs at a time.
    fn publish(&self) {
        // With this lock, an older list cannot replace a newer one.
        let mut listed = lock(&self.listed);
        let tables = Tables::of(&self.tree, self.next_number.get());
        listed.extend(tables.runs.iter().flatten().map(Table::id));
        let old = std::mem::replace(&mut lock(&self.readers).newest, tables);
        // This may delete files, so readers must not wait for it.
        drop(old);
    }

    fn error(&self, attempted: &str, error: lsm_tree::Error) -> StoreError {
        match store_error(attempted, error) {
            StoreError::DiskFull(source) if !self.is_list_in_force() => {
                StoreError::Io { detail: format!("{attempted}: the disk is full"), source: Some(source) }
            }
            error => error,
        }
    }

    /// Whether disk and memory have the same list of tables. After an error, a new one may be in force only on the disk.
    fn is_list_in_force(&self) -> bool {
        loop {
            let in_memory = self.tree.current_version().id();
            let on_disk = self.version_on_disk().ok();
            // Otherwise, another change has ended meanwhile.
            if in_memory == self.tree.current_version().id() {
                return on_disk == Some(in_memory);
            }
        }
    }

    /// Runs a write or a merge. If it fails, deletes the tables that it has not finished.
    fn change_tables<T>(&self, change: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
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

    fn merge(&self, compact: impl FnOnce(SeqNo) -> lsm_tree::Result<()>) -> Result<(), StoreError> {
        self.change_tables(|| compact(self.oldest_number()).map_err(|error| self.error("merging tables", error)))?;
        // Otherwise, the merged tables would stay until the next merge.
        let cleaned = self.tree.get_version_history_lock().maintenance(&self.tree.tree_config().path, self.oldest_number());
        cleaned.map_err(|error| self.error("removing merged tables", error))
    }

    fn lacks_space(&self) -> bool {
        FileDisk::read_only(&self.tree.tree_config().path)
            .space()
            .is_some_and(|(free, total)| free < LOW_FREE_BYTES.min(total / LOW_FREE_PART))
    }

    fn delete_unlisted(&self) -> Result<(), DiskError> {
        let tables = FileDisk::read_only(self.tree.tree_config().path.join(TABLES));
        let found: BTreeSet<TableId> = tables.list()?.iter().filter_map(|name| name.parse().ok()).collect();
        let mut listed = lock(&self.listed);
        for table in found.difference(&listed) {
            tables.remove(&table.to_string())?;
        }
        // The engine deletes the others when no view uses them.
        listed.retain(|table| found.contains(table));
        Ok(())
    }

    fn version_on_disk(&self) -> Result<u64, DiskError> {
        let folder = FileDisk::read_only(&self.tree.tree_config().path);
        let mut number = [0; 8];
        folder.read_at(&folder.open(CURRENT)?, 0, &mut number)?;
        Ok(u64::from_le_bytes(number))
    }
}

impl StateStore for EngineStore {
    type View = EngineView;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let tables = Arc::clone(&lock(&self.0.readers).newest);
        self.0.rows.get(key, tables.number, || tables.get(key))
    }

    fn write(&self, mut batch: WriteBatch) -> Result<(), StoreError> {
        batch.keep_last_of_each_key();
        self.write_sorted(&mut batch.into_writes().into_iter())
    }

    fn persist(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn write_sorted(&self, rows: &mut dyn Iterator<Item = RowWrite>) -> Result<(), StoreError> {
        let engine = &*self.0;
        while engine.tree.l0_run_count() >= RUNS_MAX {
            match self.merge() {
                Ok(true) => {}
                Err(error @ StoreError::Io { .. }) => return Err(error),
                // A damaged table cannot be merged, but the store can still be used.
                Ok(false) | Err(_) => break,
            }
        }
        if engine.tree.l0_run_count() >= RUNS_END {
            return Err(StoreError::DiskFull(io::Error::new(ErrorKind::StorageFull, "too many tables could not be merged")));
        }
        let write = || {
            let mut tables = engine.tree.ingestion()?;
            let mut writeback = Writeback::new(&engine.tree.tree_config().path);
            for RowWrite { key, value } in rows {
                writeback.add(key.len() + value.as_ref().map_or(0, Bytes::len));
                match value {
                    Some(value) => tables.write(key, value)?,
                    None => tables.write_tombstone(key)?,
                }
            }
            tables.finish()
        };
        engine.change_tables(|| write().map_err(|error| engine.error("writing tables", error)))
    }

    fn has_room(&self, bytes: usize) -> bool {
        FileDisk::read_only(&self.0.tree.tree_config().path).space().is_none_or(|(free, _)| free >= bytes as u64)
    }

    fn merge(&self) -> Result<bool, StoreError> {
        let engine = &*self.0;
        let _merging = lock(&engine.merging);
        if engine.stop.is_set() {
            return Ok(false);
        }
        let before = engine.tree.current_version().id();
        let mut merged = engine.merge(|oldest| engine.tree.compact(Arc::new(Leveled::default()), oldest));
        let has_more = engine.tree.current_version().id() != before;
        // Tombstones are small, so they may never reach the rows that they delete. This needs space only for the remaining rows.
        if !has_more && matches!(merged, Ok(()) | Err(StoreError::DiskFull(_))) && engine.tree.tombstone_count() > 0 && engine.lacks_space()
        {
            merged = engine.merge(|oldest| engine.tree.major_compact(TABLE_BYTES, oldest));
        }
        if engine.stop.is_set() { Ok(false) } else { merged.map(|()| has_more) }
    }

    fn stop_merging(&self) {
        self.0.stop.0.store(true, Ordering::Relaxed);
    }

    fn view(&self) -> Result<EngineView, StoreError> {
        let mut readers = lock(&self.0.readers);
        let tables = Arc::clone(&readers.newest);
        *readers.views.entry(tables.number).or_default() += 1;
        Ok(EngineView { engine: Arc::clone(&self.0), tables })
    }

    fn disk_bytes(&self) -> u64 {
        lock(&self.0.readers).newest.runs.iter().flatten().map(|table| table.metadata.file_size).sum()
    }
}

impl Drop for EngineView {
    fn drop(&mut self) {
        let views = &mut lock(&self.engine.readers).views;
        let count = views.get_mut(&self.tables.number).expect("each view is counted");
        *count -= 1;
        if *count == 0 {
            views.remove(&self.tables.number);
        }
    }
}

impl StoreView for EngineView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tables.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        if from >= to {
            return Ok(());
        }
        visit_rows(self.engine.tree.range(from..to, self.tables.number, None), visit)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        if from >= to {
            return Ok(());
        }
        visit_rows(self.engine.tree.range(from..to, self.tables.number, None).rev(), visit)
    }
}

fn visit_rows(rows: impl Iterator<Item = impl Guard>, visit: RowVisitor<'_>) -> Result<(), StoreError> {
    for row in rows {
        let (key, value) = row.into_inner().map_err(|error| store_error("reading rows", error))?;
        if visit(&key, &value).is_break() {
            break;
        }
    }
    Ok(())
}

impl Tables {
    fn of(tree: &AnyTree, number: SeqNo) -> Arc<Tables> {
        let runs = tree.current_version().iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect();
        Arc::new(Tables { number, runs })
    }

    /// The engine's memtable is always empty, so the tables have all rows.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let hash = standard_bloom::Builder::get_hash(key);
        for run in &self.runs {
            let table = run.get(run.partition_point(|table| **table.metadata.key_range.max() < *key));
            if let Some(table) = table.filter(|table| **table.metadata.key_range.min() <= *key)
                && let Some(row) = table.get(key, self.number, hash).map_err(|error| store_error("reading a row", error))?
            {
                return Ok((!row.is_tombstone()).then(|| row.value.into()));
            }
        }
        Ok(None)
    }
}

impl Stop {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Writeback {
    fn new(folder: &Path) -> Writeback {
        Writeback { tables: folder.join(TABLES), unwritten_bytes: 0 }
    }

    /// Returns whether a part was passed to the disk.
    fn add(&mut self, bytes: usize) -> bool {
        self.unwritten_bytes += bytes;
        if self.unwritten_bytes < PART_BYTES {
            return false;
        }
        self.unwritten_bytes = 0;
        // The sync of the engine reports errors.
        let _ = self.write_newest();
        true
    }

    fn write_newest(&self) -> Result<(), DiskError> {
        let folder = FileDisk::read_only(&self.tables);
        let newest = folder.list()?.iter().filter_map(|name| name.parse::<u64>().ok()).max();
        newest.map_or(Ok(()), |table| folder.start_writing(&folder.open(&table.to_string())?))
    }
}

impl Factory for MergeWatch {
    fn name(&self) -> &str {
        "merge-watch"
    }

    fn make_filter(&self, _context: &Context) -> Box<dyn CompactionFilter> {
        Box::new(MergeWatch { stop: self.stop.clone(), writeback: self.writeback.clone() })
    }
}

impl CompactionFilter for MergeWatch {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _context: &Context) -> lsm_tree::Result<Verdict> {
        if self.stop.is_set() {
            return Err(io::Error::from(ErrorKind::Interrupted).into());
        }
        if self.writeback.add(item.key().len() + item.value()?.len())
            && let Some((free, total)) = FileDisk::read_only(&self.writeback.tables).space()
            && free < MERGE_FREE_BYTES_MIN.min(total / MERGE_FREE_PART_MIN)
        {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }
        Ok(Verdict::Keep)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with this lock")
}

/// Whether there are tables in the store.
fn has_tables(folder: &Path) -> Result<bool, StoreError> {
    Ok(folder.join(TABLES).is_dir() && !FileDisk::read_only(folder.join(TABLES)).list()?.is_empty())
}

/// Compares the list of tables with its checksum.
fn verify_list(disk: &FileDisk, audience: &mut dyn Audience) -> Result<(), StoreError> {
    let damaged = |what: &str| Err(StoreError::Damaged(format!("{}: {what}", disk.path(CURRENT))));
    let file = disk.open(CURRENT)?;
    // The last byte is the kind of the checksum.
    let mut current = [0; 25];
    let length = disk.len(&file)?;
    audience.file(FileUse { file: disk.path(CURRENT), bytes: length, bytes_used: length });
    if length != current.len() as u64 {
        return damaged("the file has a wrong length");
    }
    disk.read_at(&file, 0, &mut current)?;
    let (number, expected) = current.split_at(8);
    let name = format!("v{}", u64::from_le_bytes(number.try_into().expect("the slice has 8 bytes")));
    if !disk.list()?.contains(&name) {
        return damaged(&format!("the list of tables {name} does not exist"));
    }
    let (_, found) = checksum(disk, &name, audience)?;
    if *expected != [&found.to_le_bytes()[..], &[0]].concat() {
        damaged(&format!("the list of tables {name} does not match its checksum"))
    } else {
        Ok(())
    }
}

/// Length and XXH3-128 of a file.
fn checksum(disk: &FileDisk, name: &str, audience: &mut dyn Audience) -> Result<(u64, u128), DiskError> {
    let file = disk.open(name)?;
    let length = disk.len(&file)?;
    let (mut hash, mut at, mut bytes) = (Xxh3::new(), 0, Vec::new());
    while at < length {
        bytes.resize((length - at).min(READ_BYTES as u64) as usize, 0);
        disk.read_at(&file, at, &mut bytes)?;
        hash.update(&bytes);
        at += bytes.len() as u64;
        audience.progress(bytes.len() as u64);
    }
    audience.file(FileUse { file: disk.path(name), bytes: length, bytes_used: length });
    Ok((length, hash.digest128()))
}

fn store_error(attempted: &str, error: lsm_tree::Error) -> StoreError {
    let detail = match &error {
        lsm_tree::Error::ChecksumMismatch { .. } => format!("{attempted}: a block does not match its checksum"),
        lsm_tree::Error::Io(source) => format!("{attempted}: {source}"),
        _ => format!("{attempted}: {error:?}"),
    };
    match error {
        lsm_tree::Error::Io(source) => io_error(detail, source),
        lsm_tree::Error::InvalidVersion(_) => StoreError::Format(detail),
        _ => StoreError::Damaged(detail),
    }
}

fn io_error(detail: String, source: io::Error) -> StoreError {
    match source.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::DiskFull(source),
        // A table that is too short or has invalid content is damaged.
        ErrorKind::UnexpectedEof | ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::NotFound => StoreError::Damaged(detail),
        _ => StoreError::Io { detail, source: Some(source) },
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "the engine uses real files")]

    use super::*;

    #[test]
    fn get_does_not_wait_for_the_lock_of_the_engine() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
        store.write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter()).expect("there is space");
        let _syncing = store.0.tree.get_version_history_lock();
        assert_eq!(store.get(b"k").expect("no fault"), Some("v".into()));
        assert_eq!(store.view().and_then(|view| view.get(b"k")).expect("no fault"), Some("v".into()));
    }

    #[test]
    fn full_disk_is_an_error_if_the_new_list_of_tables_is_in_force() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
        let full = || store.0.error("writing tables", io::Error::from(ErrorKind::StorageFull).into());
        assert!(matches!(full(), StoreError::DiskFull(_)));
        let next = store.0.tree.current_version().id() + 1;
        std::fs::write(folder.path().join(CURRENT), [&next.to_le_bytes()[..], &[0; 17]].concat()).expect("a writable file");
        assert!(matches!(full(), StoreError::Io { .. }));
    }

    #[test]
    fn full_disk_stays_one_while_a_merge_ends() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
        std::thread::scope(|scope| {
            let merges = scope.spawn(|| {
                for _ in 0..40 {
                    let mut rows = (0..500u32).map(|at| RowWrite { key: at.to_be_bytes().to_vec().into(), value: Some(Bytes::new()) });
                    store.write_sorted(&mut rows).expect("there is space");
                    while store.merge().expect("no fault") {}
                }
            });
            while !merges.is_finished() {
                let full = store.0.error("writing tables", io::Error::from(ErrorKind::StorageFull).into());
                assert!(matches!(full, StoreError::DiskFull(_)), "{full}");
            }
        });
    }
}
