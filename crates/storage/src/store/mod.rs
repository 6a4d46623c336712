//! The state store: the applied state of all replicas of a node, in one ordered set of rows.
//!
//! [`StateStore`] has few methods, so that the simulation can replace the engine. A write is atomic
//! but not synced: the Raft log is the write-ahead log, and the node applies lost writes again.
//! After a crash, the store has the effect of a prefix of the batches, at least up to the last
//! [`StateStore::persist`].
//!
//! - [`layout`]: keys and checksums of rows.
//! - [`recent`]: recent rows in a `memtable`, in front of one of the other stores.
//! - [`engine`]: the store on disk, based on an LSM tree, with a `row_cache`.
//! - `copy_space`: the space that a copy of a replica needs, and the space that it gets.
//! - [`simulated`]: a store in memory with simulated crashes and faults.

mod copy_space;
pub mod engine;
pub mod layout;
mod memtable;
pub mod recent;
mod row_cache;
pub mod simulated;

use crate::disk::{DiskError, LostFile};
use bytes::Bytes;
use flotilla_types::Key;
use memtable::Row;
use std::ops::ControlFlow;
use std::time::Duration;

pub use copy_space::{CopySpace, ViewBytes};
pub use engine::{ClosedStore, Compression, EngineOptions, EngineStore, Load};
pub use memtable::RowBuilder;
pub use recent::RecentStore;
pub use simulated::SimulatedStore;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the state store is damaged: {0}")]
    Damaged(String),
    /// The batch may be lost.
    #[error("the disk of the state store is full")]
    DiskFull(#[source] std::io::Error),
    #[error("the state store at {0} is in use by another process")]
    Locked(String),
    #[error("the state store has an unknown format: {0}")]
    Format(String),
    /// After a failed write, the store refuses all writes until it is opened again.
    #[error("the state store failed: {detail}")]
    Io {
        /// The operation that failed.
        detail: String,
        #[source]
        source: Option<std::io::Error>,
    },
}

impl From<DiskError> for StoreError {
    fn from(error: DiskError) -> StoreError {
        let detail = error.to_string();
        match error {
            DiskError::Full { .. } => StoreError::DiskFull(std::io::ErrorKind::StorageFull.into()),
            DiskError::Io { source, .. } => StoreError::Io { detail, source: Some(source) },
            _ => StoreError::Io { detail, source: None },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowWrite {
    pub key: Bytes,
    /// `None` deletes the row.
    pub value: Option<Bytes>,
}

/// Row writes with an atomic effect. If a key occurs more than once, the later write wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    rows: Vec<Row>,
}

/// The store's reasons for and against another [`StateStore::persist`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckpointAdvice {
    /// See [`MergeStatus::holds_writes`].
    pub waits_for_merges: bool,
    /// Scans keep reading deleted rows in memory, which a checkpoint removes from there.
    pub speeds_up_scans: bool,
    /// A checkpoint is due this much before its full size.
    pub lead_bytes: usize,
}

/// The work of [`StateStore::compact`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeStatus {
    /// Rises while a merge makes progress.
    pub read_bytes: u64,
    /// Counts the other progress: sampled rows, and moves of whole tables.
    pub minor_steps: u64,
    /// The rows that wait for a merge, before compression.
    pub backlog_bytes: u64,
    /// The estimated space of replaced and deleted rows.
    pub garbage_bytes: u64,
    /// Space in use besides [`StateStore::disk_bytes`]: the reserve, and unfinished tables.
    pub extra_bytes: u64,
    /// Whether a checkpoint waits for merges that make progress.
    pub holds_writes: bool,
    /// Whether open views keep replaced tables, although the disk needs their space.
    pub needs_views_closed: bool,
}

/// The progress of merges since the store was opened, as a limit for new writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergePayments {
    /// The bytes that merges have read.
    pub merged_bytes: u64,
    /// The bytes of writes that this work pays for, each at the price of its time.
    pub paid_bytes: u64,
}

impl MergePayments {
    /// After this time without progress, the disk is to blame for a wait, not the backlog.
    pub const STALL_TIME: Duration = Duration::from_secs(5);
}

/// The memory that a store uses now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreMemory {
    /// Both layers of recent rows.
    pub recent_bytes: u64,
    /// Cached rows, blocks and lengths, and whole filters.
    pub cache_bytes: u64,
    /// The top levels of the tables' indexes and filters.
    pub index_bytes: u64,
}

/// Decides when a compaction pauses. The store ignores it while compactions are urgent.
pub trait CompactionPacer: std::fmt::Debug + Send {
    /// A compaction has written rows of this size before compression.
    fn note_written(&mut self, bytes: u64);

    /// Either returns `false` at once, or blocks for some milliseconds and returns `true`. The
    /// store then asks again, unless the compaction has become urgent or must end.
    fn pause(&mut self) -> bool;
}

/// The rows of a node. Clones share the store.
pub trait StateStore: Clone + Send + Sync + 'static {
    type View: StoreView;

    /// The newest value of a row. Views may not contain it yet.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Like [`StateStore::get`], but never reads a table or waits for the disk. The outer `None`
    /// means that only a table has the answer.
    fn get_cached(&self, _key: &[u8]) -> Option<Option<Bytes>> {
        None
    }

    /// Like [`StateStore::get_cached`], but only for rows that have never left memory.
    fn get_recent(&self, _key: &[u8]) -> Option<Option<Bytes>> {
        None
    }

    /// A hint that the rows of these keys, in the generation with this prefix, are read next. The
    /// processor then waits for their memory at once, and not for one row after the other.
    fn preload(&self, _prefix: &[u8], _keys: &mut dyn Iterator<Item = &Key>) {}

    /// Like [`StateStore::get`], for a row that is about to be replaced, and so not worth caching.
    fn get_once(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.get(key)
    }

    /// The length of the value in the row of a key, if it is a plain string: inline, and without a
    /// deadline. Never reads a table, so `None` proves nothing. No write of the key may run beside
    /// it.
    fn plain_length(&self, _key: &[u8]) -> Option<u16> {
        None
    }

    /// Writes a batch, which is durable after [`StateStore::persist`]. Blocks while recent rows
    /// fill their memory. After an error, no further write is accepted. When the store is opened
    /// again, it has a prefix of the batches, which may include this one.
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError>;

    /// Makes all written batches durable. May be repeated only if the disk was full.
    fn persist(&self) -> Result<(), StoreError>;

    /// Begins [`StateStore::persist`] for the batches that are written now. The returned function
    /// does the rest, beside later writes. Waits for a persist that has begun.
    fn begin_persist(&self) -> Result<Persist, StoreError> {
        let store = self.clone();
        Ok(Box::new(move || store.persist()))
    }

    /// Whether [`StateStore::persist`] should be called soon, because it frees memory.
    fn is_persist_due(&self) -> bool {
        false
    }

    /// Makes checkpoints due this much before their full size, so that replicas with the same rows
    /// write them at different times.
    fn set_checkpoint_lead(&self, _bytes: usize) {}

    /// Writes rows in the order of their keys, atomically and durably. If the disk is full, nothing
    /// is written, and the store can still be used.
    fn write_sorted(&self, rows: &mut dyn Iterator<Item = RowWrite>) -> Result<(), StoreError> {
        self.write(rows.collect())?;
        self.persist()
    }

    /// `None` if the rows must be written in batches.
    fn begin_load(&self) -> Option<Load> {
        None
    }

    /// Like [`StateStore::write_sorted`], for the rows of a load. No write may run beside it.
    fn finish_load(&self, load: Load) -> Result<(), StoreError> {
        load.finish()
    }

    /// Whether a crash cannot undo any write of this key.
    fn is_durable(&self, _key: &[u8]) -> bool {
        false
    }

    /// Whether [`StateStore::drop_tables_within`] would free much space.
    fn has_tables_within(&self, _prefix: &[u8]) -> bool {
        false
    }

    /// Whether the running merge keeps much of that space. The next one then waits briefly for
    /// [`StateStore::drop_tables_within`].
    fn ask_merge_for_tables(&self, _prefix: &[u8]) -> bool {
        false
    }

    /// Deletes those rows with this prefix that it can delete without reading them. That is durable
    /// at once, even if earlier batches are not. If the disk is full, the store can still be used.
    fn drop_tables_within(&self, _prefix: &[u8]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Gives up the space that the store has reserved for a full disk.
    fn release_reserve(&self) {}

    /// Whether there is space on the disk for rows of this size.
    fn has_room(&self, _bytes: usize) -> bool {
        true
    }

    /// The space for the copy of a replica that begins now.
    fn copy_space(&self) -> CopySpace {
        CopySpace::UNLIMITED
    }

    /// Does a part of the work that keeps reads fast and frees space. Returns whether there may be
    /// more of it. Then call it again, because writes may wait for that. Also deletes the files
    /// that only closed views used.
    fn compact(&self) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// `Some` while [`StateStore::compact`] lags. The caller must then accept new writes only as
    /// fast as they are paid for. Those that it has accepted do not wait.
    fn merge_payments(&self) -> Option<MergePayments> {
        None
    }

    /// Without a pacer, compactions never pause.
    fn set_compaction_pacer(&self, _pacer: Box<dyn CompactionPacer>) {}

    fn merge_status(&self) -> MergeStatus {
        MergeStatus::default()
    }

    fn checkpoint_advice(&self) -> CheckpointAdvice {
        CheckpointAdvice::default()
    }

    /// Checks that the next few files are still in their directory. May wait for the disk.
    fn check_files(&self) -> Result<(), LostFile> {
        Ok(())
    }

    /// Ends [`StateStore::compact`] early, now and later.
    fn stop_compacting(&self) {}

    /// A view of the current rows. Later writes do not change it.
    fn view(&self) -> Result<Self::View, StoreError>;

    /// Approximate size of the store on disk.
    fn disk_bytes(&self) -> u64;

    /// Never waits for the disk.
    fn memory(&self) -> StoreMemory {
        StoreMemory::default()
    }
}

/// The rest of a persist.
pub type Persist = Box<dyn FnOnce() -> Result<(), StoreError> + Send>;

/// Gets the key and the value of a row, and decides whether to continue.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// A [`RowVisitor`] that may fail.
pub type FallibleRowVisitor<'a> =
    &'a mut dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StoreError>;

pub type RowCheck<'a> = &'a dyn Fn(&[u8]) -> Result<(), StoreError>;

fn checked(row: Option<Bytes>, check: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
    row.map(|row| check(&row).map(|()| row)).transpose()
}

/// An immutable view of a store.
pub trait StoreView: Send + Sync + 'static {
    /// From now on, only rows with this prefix are read. Views that live long then keep less memory
    /// and fewer files.
    fn keep_only(&mut self, _prefix: &[u8]) {}

    /// `None` if the store does not compress rows. Reads nothing.
    fn bytes(&self) -> Option<ViewBytes> {
        None
    }

    /// From now on, scans do not fail at a damaged block. They leave out its rows, and those that
    /// it may replace.
    fn skip_damage(&mut self) {}

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Like [`StoreView::get`], for a row that later views may read too. A row from the cache skips
    /// `check`: the checksum of its block was verified when it came from the disk.
    fn get_often(&self, key: &[u8], check: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
        checked(self.get(key)?, check)
    }

    /// Like [`StoreView::get`], for one of very many long rows. The result may share the memory of
    /// its block, so drop it soon. Only a store without checksums of its blocks runs `check`.
    fn get_bulk(&self, key: &[u8], check: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
        checked(self.get(key)?, check)
    }

    /// Visits the rows from `from` (inclusive) to `to` (exclusive) in key order.
    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError>;

    /// Like [`StoreView::scan`], but in reverse order.
    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError>;

    /// Like [`StoreView::scan`], but stops and fails if `visit` fails.
    fn try_scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: FallibleRowVisitor<'_>,
    ) -> Result<(), StoreError> {
        let mut failed = None;
        self.scan(from, to, &mut |key, value| {
            visit(key, value).unwrap_or_else(|error| {
                failed = Some(error);
                ControlFlow::Break(())
            })
        })?;
        failed.map_or(Ok(()), Err)
    }
}

impl WriteBatch {
    pub fn with_capacity(count: usize) -> WriteBatch {
        WriteBatch { rows: Vec::with_capacity(count) }
    }

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.rows.push(Row::new(&RowWrite { key, value: Some(value) }));
    }

    pub fn delete(&mut self, key: Bytes) {
        self.rows.push(Row::new(&RowWrite { key, value: None }));
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Keeps only the first `count` writes.
    pub fn truncate(&mut self, count: usize) {
        self.rows.truncate(count);
    }

    /// Keeps only the last write of each key, and sorts the writes by key.
    pub fn keep_last_of_each_key(&mut self) {
        self.rows.reverse();
        self.rows.sort_by(|a, b| a.key().cmp(b.key()));
        self.rows.dedup_by(|a, b| a.key() == b.key());
    }

    pub fn writes(&self) -> Vec<RowWrite> {
        self.rows.iter().map(Row::to_write).collect()
    }
}

impl FromIterator<RowWrite> for WriteBatch {
    fn from_iter<I: IntoIterator<Item = RowWrite>>(writes: I) -> WriteBatch {
        WriteBatch { rows: writes.into_iter().map(|write| Row::new(&write)).collect() }
    }
}
