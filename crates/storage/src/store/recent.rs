//! Keeps recent rows in memory and writes them to the engine in large, sorted batches.
//!
//! The Raft log is the write-ahead log, so a write only changes memory. A checkpoint writes all
//! changed rows to the engine, atomically and durably. After a crash, the store is as of the last
//! checkpoint, and the node applies later entries again. A row that changes often is written once
//! per checkpoint.
//!
//! ```text
//! recent    changed since the last checkpoint began
//! written   the rows of that checkpoint; later a cache for single reads
//! engine    everything else
//! ```

use super::memtable::{Memtable, Row, SortedRows};
use super::{CheckpointAdvice, Persist, RowVisitor, StateStore, StoreError, StoreView, WriteBatch};
use crate::disk::{KnownFiles, LostFile};
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

/// From this size on, a checkpoint is due.
const CHECKPOINT_BYTES: usize = 64 << 20;
/// A write that exceeds this size waits for a checkpoint.
const RECENT_BYTES_MAX: usize = 96 << 20;
/// A scan that reads at least this many deleted rows in memory is slowed by them.
const SLOW_SCAN_TOMBSTONES: usize = 64;
/// A checkpoint is advised when slow scans have read this many together.
const SCANNED_TOMBSTONES_MAX: usize = 100_000;

/// Clones share the store.
#[derive(Clone, Debug)]
pub struct RecentStore<S> {
    engine: S,
    layers: Arc<RwLock<Layers>>,
    checkpoints: Arc<(Mutex<Checkpoints>, Condvar)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Checkpoints {
    #[default]
    Idle,
    Running,
    /// The content of the engine is unknown until it is opened again.
    Failed,
}

#[derive(Debug, Default)]
struct Layers {
    recent: Memtable,
    /// Its sorted rows are those that the engine does not have yet.
    written: Memtable,
    /// Deleted rows that slow scans have read since the last checkpoint began.
    scanned_tombstones: Arc<AtomicUsize>,
}

/// A view of the rows in memory and in the engine.
pub struct RecentView<V> {
    /// The newest first.
    layers: [SortedRows; 2],
    engine: V,
    scanned_tombstones: Arc<AtomicUsize>,
}

impl<S: StateStore> RecentStore<S> {
    pub fn new(engine: S) -> RecentStore<S> {
        RecentStore { engine, layers: Arc::default(), checkpoints: Arc::default() }
    }

    pub fn engine(&self) -> &S {
        &self.engine
    }

    fn read(&self) -> RwLockReadGuard<'_, Layers> {
        self.layers.read().expect("no thread panics with this lock")
    }

    fn change(&self) -> RwLockWriteGuard<'_, Layers> {
        self.layers.write().expect("no thread panics with this lock")
    }

    /// The outer `None` means that neither layer has the row.
    fn get_recent(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let layers = self.read();
        let row = layers.recent.get(key).or_else(|| layers.written.get(key))?;
        Some(row.shared_value())
    }

    /// Waits until no checkpoint is running.
    fn wait_for_checkpoint(&self) -> Result<MutexGuard<'_, Checkpoints>, StoreError> {
        let (state, ended) = &*self.checkpoints;
        let state = state.lock().expect("no thread panics with this lock");
        let state = ended
            .wait_while(state, |state| *state == Checkpoints::Running)
            .expect("no thread panics with this lock");
        if *state == Checkpoints::Failed {
            return Err(StoreError::Io {
                detail: "no more writes are accepted: a checkpoint failed".to_owned(),
                source: None,
            });
        }
        Ok(state)
    }

    /// Begins a checkpoint, and returns its rows and those of the previous one.
    fn begin_checkpoint(&self) -> Result<(SortedRows, Memtable), StoreError> {
        let mut state = self.wait_for_checkpoint()?;
        let bytes = self.read().recent.sorted.bytes;
        if !self.engine.has_room(bytes) {
            return Err(StoreError::DiskFull(std::io::ErrorKind::StorageFull.into()));
        }
        *state = Checkpoints::Running;
        drop(state);
        let mut layers = self.change();
        let recent = layers.recent.take();
        layers.scanned_tombstones = Arc::default();
        let sorted = recent.sorted.clone();
        let old = std::mem::replace(&mut layers.written, recent);
        Ok((sorted, old))
    }

    fn finish_checkpoint(&self, rows: &SortedRows) -> Result<(), StoreError> {
        let written = if rows.bytes == 0 {
            Ok(())
        } else {
            self.engine.write_sorted(&mut rows.rows().map(Row::to_write))
        };
        match written {
            // Views now read them from the disk, as a scrub must. Single reads still find them by
            // their hash.
            Ok(()) => self.change().written.sorted = SortedRows::default(),
            Err(StoreError::DiskFull(_)) => self.change().take_back(),
            // Without them, a view would be older than the state.
            Err(_) => {}
        }
        let (state, ended) = &*self.checkpoints;
        *state.lock().expect("no thread panics with this lock") = match written {
            Ok(()) | Err(StoreError::DiskFull(_)) => Checkpoints::Idle,
            Err(_) => Checkpoints::Failed,
        };
        ended.notify_all();
        written
    }
}

impl Layers {
    /// The rows of a checkpoint that could not be written belong to the next one.
    fn take_back(&mut self) {
        let newer = std::mem::replace(&mut self.recent, std::mem::take(&mut self.written));
        newer.sorted.rows().for_each(|row| self.recent.insert(row.clone()));
    }
}

impl<S: StateStore> StateStore for RecentStore<S> {
    type View = RecentView<S::View>;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.get_recent(key) {
            Some(value) => Ok(value),
            None => self.engine.get(key),
        }
    }

    fn get_cached(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.get_recent(key).or_else(|| self.engine.get_cached(key))
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        let mut scratch = Vec::with_capacity(1 << 10);
        let rows: Vec<Row> =
            batch.into_writes().into_iter().map(|write| Row::new(&write, &mut scratch)).collect();
        let mut layers = self.change();
        rows.into_iter().for_each(|row| layers.recent.insert(row));
        let is_full = layers.recent.memory_bytes() > RECENT_BYTES_MAX;
        drop(layers);
        let is_running = || {
            *self.checkpoints.0.lock().expect("no thread panics with this lock")
                == Checkpoints::Running
        };
        match is_full {
            false => Ok(()),
            // The next one begins soon after it.
            true if is_running() => self.wait_for_checkpoint().map(drop),
            true => match self.persist() {
                // The rows stay in memory. The log limits their size.
                Err(StoreError::DiskFull(_)) => Ok(()),
                result => result,
            },
        }
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.begin_persist()?()
    }

    fn begin_persist(&self) -> Result<Persist, StoreError> {
        let (store, (rows, old)) = (self.clone(), self.begin_checkpoint()?);
        Ok(Box::new(move || {
            // Freeing many rows takes too long for the apply thread.
            drop(old);
            store.finish_checkpoint(&rows)
        }))
    }

    fn has_room(&self, bytes: usize) -> bool {
        let layers = self.read();
        self.engine.has_room(layers.recent.sorted.bytes + layers.written.sorted.bytes + bytes)
    }

    fn merge(&self) -> Result<bool, StoreError> {
        self.engine.merge()
    }

    fn merge_progress(&self) -> Duration {
        self.engine.merge_progress()
    }

    fn checkpoint_advice(&self) -> CheckpointAdvice {
        let scanned = self.read().scanned_tombstones.load(Relaxed);
        CheckpointAdvice {
            speeds_up_scans: scanned >= SCANNED_TOMBSTONES_MAX,
            ..self.engine.checkpoint_advice()
        }
    }

    fn check_files(&self, known: &mut KnownFiles) -> Result<(), LostFile> {
        self.engine.check_files(known)
    }

    fn stop_merging(&self) {
        self.engine.stop_merging();
    }

    fn is_persist_due(&self) -> bool {
        self.read().recent.memory_bytes() > CHECKPOINT_BYTES
    }

    fn view(&self) -> Result<RecentView<S::View>, StoreError> {
        let layers = self.read();
        // With the lock, so that no later checkpoint is in the view.
        Ok(RecentView {
            layers: [layers.recent.sorted.clone(), layers.written.sorted.clone()],
            engine: self.engine.view()?,
            scanned_tombstones: Arc::clone(&layers.scanned_tombstones),
        })
    }

    fn disk_bytes(&self) -> u64 {
        self.engine.disk_bytes()
    }
}

impl<V: StoreView> StoreView for RecentView<V> {
    fn keep_only(&mut self, prefix: &[u8]) {
        for layer in &mut self.layers {
            layer.keep_only(prefix);
        }
        self.engine.keep_only(prefix);
    }

    fn skip_damage(&mut self) {
        self.engine.skip_damage();
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.layers.iter().find_map(|layer| layer.get(key)) {
            Some(row) => Ok(row.shared_value()),
            None => self.engine.get(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        let layers = self.layers.iter().map(|layer| Box::new(layer.range(from, to)) as Sorted<'_>);
        overlay(
            layers.collect(),
            |a, b| a.cmp(b),
            |visit| self.engine.scan(from, to, visit),
            visit,
            &self.scanned_tombstones,
        )
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        let layers =
            self.layers.iter().map(|layer| Box::new(layer.range(from, to).rev()) as Sorted<'_>);
        overlay(
            layers.collect(),
            |a, b| b.cmp(a),
            |visit| self.engine.scan_back(from, to, visit),
            visit,
            &self.scanned_tombstones,
        )
    }
}

type Sorted<'a> = Box<dyn Iterator<Item = &'a Row> + 'a>;

/// Merges two layers. Rows of the first one hide those of the second.
fn merge<'a>(
    newer: Sorted<'a>,
    older: Sorted<'a>,
    compare: fn(&[u8], &[u8]) -> Ordering,
) -> Sorted<'a> {
    let (mut newer, mut older) = (newer.peekable(), older.peekable());
    Box::new(std::iter::from_fn(move || {
        let (Some(new), Some(old)) = (newer.peek(), older.peek()) else {
            return newer.next().or_else(|| older.next());
        };
        match compare(new.key(), old.key()) {
            Ordering::Greater => return older.next(),
            Ordering::Equal => _ = older.next(),
            Ordering::Less => {}
        }
        newer.next()
    }))
}

/// Visits the rows of a scan of the engine, changed by the rows in memory.
fn overlay<'a>(
    layers: Vec<Sorted<'a>>,
    compare: fn(&[u8], &[u8]) -> Ordering,
    scan: impl FnOnce(RowVisitor<'_>) -> Result<(), StoreError>,
    visit: RowVisitor<'_>,
    scanned_tombstones: &AtomicUsize,
) -> Result<(), StoreError> {
    let merged = layers.into_iter().reduce(|newer, older| merge(newer, older, compare));
    let mut tombstones = 0;
    let count = |row: &&Row| tombstones += usize::from(row.value().is_none());
    let mut changed = merged.into_iter().flatten().inspect(count).peekable();
    let mut flow = ControlFlow::Continue(());
    scan(&mut |key, value| {
        let mut has_changed = false;
        while flow.is_continue()
            && let Some(row) = changed.next_if(|row| compare(row.key(), key).is_le())
        {
            has_changed = row.key() == key;
            if let Some(value) = row.value() {
                flow = visit(row.key(), value);
            }
        }
        if flow.is_continue() && !has_changed {
            flow = visit(key, value);
        }
        flow
    })?;
    for row in changed {
        if flow.is_break() {
            break;
        }
        if let Some(value) = row.value() {
            flow = visit(row.key(), value);
        }
    }
    if tombstones >= SLOW_SCAN_TOMBSTONES {
        scanned_tombstones.fetch_add(tombstones, Relaxed);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::SimulatedStore;
    use crate::store::simulated::InjectedFault;
    use flotilla_types::Rng;
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn rows(
        view: &impl StoreView,
        from: &[u8],
        to: &[u8],
        count: usize,
        back: bool,
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut found = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.to_vec()));
            if found.len() < count { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        if back { view.scan_back(from, to, &mut visit) } else { view.scan(from, to, &mut visit) }
            .expect("no faults");
        found
    }

    /// Keys of a few prefixes, and of the other tables.
    fn random_key(rng: &mut Rng) -> Vec<u8> {
        let mut key = vec![rng.below(3) as u8];
        key.extend_from_slice(&[0; 15]);
        key.push(rng.below(3) as u8);
        key.extend_from_slice(&(rng.below(400) as u16).to_be_bytes());
        key.truncate(rng.between(13, 19) as usize);
        key
    }

    /// Compares the store with a map, also during checkpoints and after crashes.
    #[test]
    fn store_equals_a_map() {
        let mut rng = Rng::new(5);
        for _ in 0..20 {
            let (mut store, mut model, mut durable) =
                (RecentStore::new(SimulatedStore::new()), Model::new(), Model::new());
            let mut writing: Option<(Persist, Model)> = None;
            for step in 0..400u32 {
                match rng.below(10) {
                    0 if writing.is_none() => {
                        writing =
                            Some((store.begin_persist().expect("none is running"), model.clone()))
                    }
                    1 => {
                        if let Some((write, copy)) = writing.take() {
                            let is_full = rng.chance(1, 3);
                            store.engine.fail_writes(is_full.then_some(InjectedFault::DiskFull));
                            let written = write();
                            store.engine.fail_writes(None);
                            assert!(written.is_ok() || is_full, "{written:?}");
                            durable = if written.is_ok() { copy } else { durable };
                        }
                    }
                    2 if rng.chance(1, 10) && writing.is_none() => {
                        store.engine.fail_writes(Some(InjectedFault::DiskFull));
                        assert!(matches!(store.persist(), Err(StoreError::DiskFull(_))));
                        store.engine.fail_writes(None);
                    }
                    2 if rng.chance(1, 20) => {
                        (store, writing) = (RecentStore::new(store.engine.crash(&mut rng)), None);
                        model = durable.clone();
                    }
                    _ => {
                        let mut batch = WriteBatch::default();
                        for _ in 0..rng.below(30) {
                            let (key, value) = (random_key(&mut rng), step.to_le_bytes().to_vec());
                            if rng.chance(1, 3) {
                                model.remove(&key);
                                batch.delete(key.into());
                            } else {
                                model.insert(key.clone(), value.clone());
                                batch.put(key.into(), value.into());
                            }
                        }
                        store.write(batch).expect("no faults");
                    }
                }
                let (from, to, count, back) = (
                    random_key(&mut rng),
                    random_key(&mut rng),
                    rng.between(1, 40) as usize,
                    rng.chance(1, 2),
                );
                let range = model
                    .range(from.clone()..to.clone().max(from.clone()))
                    .map(|(key, value)| (key.clone(), value.clone()));
                let expected: Vec<_> = if back {
                    range.rev().take(count).collect()
                } else {
                    range.take(count).collect()
                };
                let mut view = store.view().expect("no faults");
                assert_eq!(rows(&view, &from, &to, count, back), expected);
                assert_eq!(
                    store.get(&from).expect("no faults").map(Vec::from),
                    model.get(&from).cloned()
                );
                view.keep_only(&to[..1]);
                assert_eq!(
                    view.get(&to).expect("no faults").map(Vec::from),
                    model.get(&to).cloned()
                );
            }
        }
    }

    /// Otherwise, memory would grow without limit while the disk is slow.
    #[test]
    fn write_to_full_memory_waits_for_the_checkpoint() {
        let store = RecentStore::new(SimulatedStore::new());
        let value = Bytes::from(vec![0; 1 << 20]);
        let fill = || {
            let mut batch = WriteBatch::default();
            (0..=RECENT_BYTES_MAX >> 20)
                .for_each(|key| batch.put(key.to_be_bytes().to_vec().into(), value.clone()));
            store.write(batch).expect("no faults");
        };
        fill();
        let (write, has_ended) =
            (store.begin_persist().expect("none is running"), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                fill();
                has_ended.load(SeqCst)
            });
            while store.read().recent.sorted.bytes == 0 {
                std::thread::yield_now();
            }
            has_ended.store(true, SeqCst);
            write().expect("no faults");
            assert!(waiting.join().expect("no panic"), "the write did not wait");
        });
    }

    #[test]
    fn repeated_scans_over_deleted_rows_advise_a_checkpoint() {
        for back in [false, true] {
            let store = RecentStore::new(SimulatedStore::new());
            let mut batch = WriteBatch::default();
            for number in 0..SCANNED_TOMBSTONES_MAX / 10 {
                batch.delete(format!("queue/{number}").into());
            }
            store.write(batch).expect("no faults");
            for _ in 0..10 {
                assert!(!store.checkpoint_advice().speeds_up_scans);
                assert_eq!(rows(&store.view().expect("no faults"), b"q", b"r", 1, back), []);
            }
            assert!(store.checkpoint_advice().speeds_up_scans);
            store.persist().expect("no faults");
            assert!(!store.checkpoint_advice().speeds_up_scans);
        }
    }

    #[test]
    fn view_does_not_change() {
        let store = RecentStore::new(SimulatedStore::new());
        let write = |value: &'static str| {
            let mut batch = WriteBatch::default();
            batch.put(Bytes::from_static(b"\x01key"), Bytes::from_static(value.as_bytes()));
            store.write(batch).expect("no faults");
        };
        write("old");
        let view = store.view().expect("no faults");
        write("new");
        store.persist().expect("no faults");
        assert_eq!(view.get(b"\x01key").expect("no faults").as_deref(), Some(&b"old"[..]));
        assert_eq!(rows(&view, b"\x01", b"\x02", 9, false)[0].1, b"old");
    }

    #[test]
    fn view_after_failed_checkpoint_has_all_rows() {
        let store = RecentStore::new(SimulatedStore::new());
        let write = |value: &'static str| {
            let mut batch = WriteBatch::default();
            batch.put("key".into(), value.into());
            store.write(batch).expect("memory");
        };
        write("old");
        store.persist().expect("no fault");
        write("new");
        store.engine().fail_writes(Some(InjectedFault::Device));
        assert!(matches!(store.persist(), Err(StoreError::Io { .. })));
        // The process ends only later.
        assert_eq!(
            store.view().and_then(|view| view.get(b"key")).expect("a row").as_deref(),
            Some(&b"new"[..])
        );
    }
}
