//! Reads the rows of the apply thread's next jobs in parallel.
//!
//! The apply thread times its own reads of tables. When they wait for the disk, it passes the next
//! rows of its jobs to the pool and waits until they are in the caches. While the disk stays slow,
//! it does so at the first miss of each batch of jobs.
//!
//! Finding a row in the page cache is still most of the work of a put. So a node with spare cores
//! also prefetches while its batches find many rows in tables.

use super::pace::has_waited;
use super::pool::Lane;
use super::read::ReadPools;
use bytes::Bytes;
use flotilla_host::clock::thread_sleeps;
use flotilla_state_machine::{Lookahead, Prefetcher};
use flotilla_storage::store::{StateStore, StoreError};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Instant;

/// A single slow read may only have lost the CPU.
const WAITS_MIN: usize = 2;
/// Without waits for the disk, fewer rows are not worth waking a thread.
const TASK_ROWS_MIN: usize = 8;
/// The space that a usual row and its block take in the caches.
const CACHED_ROW_BYTES: usize = 8 << 10;
/// More rows would not keep the pool busier, but would delay the first results.
const WINDOW_ROWS_MAX: usize = 1024;

pub(super) struct PoolPrefetcher<S> {
    store: S,
    pools: Arc<ReadPools>,
    window_rows: usize,
    spare_cores: usize,
    /// Whether the last prefetch had work for several cores, and no row was absent since.
    has_many_rows: bool,
    /// The rows that the apply thread has found since the batch began or it prefetched, minus the
    /// absent ones. A prefetch does not cache those.
    finds: usize,
    /// Whether the last prefetch waited for the disk.
    is_slow: bool,
    /// The apply thread's reads of tables in this batch of jobs.
    reads: usize,
    /// Those that waited for the disk.
    waits: usize,
    sleeps: Sleeps,
}

/// Tells a wait for the disk from a wait for the CPU, which more threads would only prolong.
struct Sleeps(Option<libc::c_long>);

impl Sleeps {
    fn now() -> Sleeps {
        Sleeps(thread_sleeps())
    }

    /// Whether the thread may have slept since the last call.
    fn have_grown(&mut self) -> bool {
        let before = std::mem::replace(self, Sleeps::now());
        before.0.is_none() || before.0 != self.0
    }
}

/// One prefetch. Each of its tasks owns a reference, and the last one reports the end.
struct Window<S> {
    store: S,
    has_waited: AtomicBool,
    ended: mpsc::Sender<bool>,
}

impl<S: StateStore> PoolPrefetcher<S> {
    pub(super) fn new(store: S, pools: Arc<ReadPools>, cache_bytes: usize) -> PoolPrefetcher<S> {
        // With more than a quarter of the caches, rows could be evicted before they are used.
        let window_rows = (cache_bytes / 4 / CACHED_ROW_BYTES).clamp(1, WINDOW_ROWS_MAX);
        PoolPrefetcher {
            store,
            pools,
            window_rows,
            spare_cores: 0,
            has_many_rows: false,
            finds: 0,
            is_slow: false,
            reads: 0,
            waits: 0,
            sleeps: Sleeps(None),
        }
    }

    pub(super) fn with_spare_cores(self, spare_cores: usize) -> PoolPrefetcher<S> {
        PoolPrefetcher { spare_cores, ..self }
    }

    fn read(
        &mut self,
        lookahead: &mut Lookahead,
        get: impl FnOnce(&S) -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Bytes>, StoreError> {
        if self.reads == 0 {
            if self.is_slow || self.has_many_rows {
                self.prefetch(lookahead);
            }
            self.sleeps = Sleeps::now();
        }
        self.reads += 1;
        let began = Instant::now();
        let found = get(&self.store);
        if has_waited(began.elapsed()) && self.sleeps.have_grown() {
            self.waits += 1;
            if self.is_slow || self.waits >= WAITS_MIN {
                self.prefetch(lookahead);
            }
        }
        if matches!(found, Ok(Some(_))) {
            self.finds += 1;
        } else {
            self.finds = self.finds.saturating_sub(1);
            self.has_many_rows = false;
        }
        if self.spare_cores > 0 && self.finds >= TASK_ROWS_MIN {
            self.prefetch(lookahead);
        }
        found
    }

    /// Reads the next rows that are not in memory, and waits for them.
    fn prefetch(&mut self, lookahead: &mut Lookahead) {
        let cold = std::iter::from_fn(|| lookahead.next_cold(&self.store));
        let mut rows: Vec<Vec<u8>> = cold.take(self.window_rows).collect();
        rows.sort_unstable();
        rows.dedup();
        self.finds = 0;
        let cores = self.spare_cores.min(rows.len() / TASK_ROWS_MIN);
        self.has_many_rows = cores > 1;
        let waits_for_disk = self.is_slow || self.waits >= WAITS_MIN;
        if !waits_for_disk && !self.has_many_rows {
            return;
        }
        self.pools.prefetched_rows.fetch_add(rows.len() as u64, Relaxed);
        let task_rows = if waits_for_disk { 1 } else { rows.len().div_ceil(cores) };
        // A single row needs no other thread.
        let Some(own_row) = rows.pop() else { return };
        let (ended, end) = mpsc::channel();
        let window = Arc::new(Window {
            store: self.store.clone(),
            has_waited: AtomicBool::new(false),
            ended,
        });
        while !rows.is_empty() {
            let task = rows.split_off(rows.len().saturating_sub(task_rows));
            let window = Arc::clone(&window);
            self.pools.small.push(Lane::Store, move |_| window.read(&task));
        }
        window.read(&[own_row]);
        self.is_slow = end.recv().expect("a window reports its end when it is dropped");
    }
}

impl<S: StateStore> Prefetcher for PoolPrefetcher<S> {
    fn restart(&mut self) {
        self.reads = 0;
        self.waits = 0;
        self.finds = 0;
    }

    fn get(&mut self, row: &[u8], lookahead: &mut Lookahead) -> Result<Option<Bytes>, StoreError> {
        self.read(lookahead, |store| store.get(row))
    }

    fn get_once(
        &mut self,
        row: &[u8],
        lookahead: &mut Lookahead,
    ) -> Result<Option<Bytes>, StoreError> {
        self.read(lookahead, |store| store.get_once(row))
    }
}

impl<S: StateStore> Window<S> {
    fn read(self: Arc<Self>, rows: &[Vec<u8>]) {
        let mut sleeps = Sleeps::now();
        let began = Instant::now();
        for row in rows {
            // The apply thread meets an error again, and reports it.
            let _ = self.store.get(row);
        }
        if has_waited(began.elapsed() / rows.len() as u32) && sleeps.have_grown() {
            self.has_waited.store(true, Relaxed);
        }
    }
}

impl<S> Drop for Window<S> {
    fn drop(&mut self) {
        // The receiver is gone only after a panic.
        let _ = self.ended.send(*self.has_waited.get_mut());
    }
}
