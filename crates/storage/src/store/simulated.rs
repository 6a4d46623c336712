//! A store in memory for the simulation. It loses all that [`StateStore`] allows to lose.
//!
//! After a crash, it has a prefix of the batches that ends at a random position after the last
//! persist. After a failed write, it accepts no more writes, and the failed batch may appear after
//! the crash.

use super::layout::TABLE_STATE;
use super::{CopySpace, RowVisitor, RowWrite, StateStore, StoreError, StoreView, WriteBatch};
use bytes::Bytes;
use flotilla_types::Rng;
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

type Rows = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedFault {
    DiskFull,
    /// An EIO error.
    Device,
    /// A planted bug: the process dies when a part of the rows is written.
    Torn,
}

/// Clones share the store.
#[derive(Clone, Debug, Default)]
pub struct SimulatedStore(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// The current rows. Views share them, so the first write after a view copies them.
    rows: Arc<Rows>,
    /// The rows at the last persist.
    durable: Rows,
    /// Batches since the last persist.
    pending: Vec<WriteBatch>,
    failed: Option<&'static str>,
    write_fault: Option<InjectedFault>,
    bytes: u64,
    capacity_bytes: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct SimulatedView(Arc<Rows>);

impl InjectedFault {
    fn error(self, detail: &str) -> StoreError {
        match self {
            InjectedFault::DiskFull => {
                StoreError::DiskFull(io::Error::from(io::ErrorKind::StorageFull))
            }
            InjectedFault::Device | InjectedFault::Torn => StoreError::Io {
                detail: detail.to_owned(),
                source: Some(io::Error::other("injected device error")),
            },
        }
    }
}

impl Inner {
    fn check(&self) -> Result<(), StoreError> {
        match self.failed {
            Some(why) => Err(StoreError::Io {
                detail: format!("no more writes are accepted: {why}"),
                source: None,
            }),
            None => Ok(()),
        }
    }
}

/// Returns by how many bytes the rows have grown.
fn apply(rows: &mut Rows, writes: &[RowWrite]) -> i64 {
    let mut grown = 0;
    let size = |key: &Bytes, value: &Bytes| (key.len() + value.len()) as i64;
    for RowWrite { key, value } in writes {
        let before = match value {
            Some(value) => {
                grown += size(key, value);
                rows.insert(key.clone(), value.clone())
            }
            None => rows.remove(key),
        };
        grown -= before.map_or(0, |before| size(key, &before));
    }
    grown
}

impl SimulatedStore {
    pub fn new() -> SimulatedStore {
        SimulatedStore::default()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no thread panics with this lock")
    }

    /// Simulates a power failure. Returns the store after it. This one accepts no more writes.
    pub fn crash(&self, rng: &mut Rng) -> SimulatedStore {
        let count = self.inner().pending.len();
        self.crash_keeping(rng.below(count as u64 + 1) as usize)
    }

    /// Like [`SimulatedStore::crash`], but keeps exactly `count` batches after the last persist.
    pub fn crash_keeping(&self, count: usize) -> SimulatedStore {
        let survivor = self.survivor(count);
        self.inner().failed = Some("the node has crashed");
        survivor
    }

    /// Like [`SimulatedStore::crash_keeping`], but this store can still be used.
    pub fn survivor(&self, count: usize) -> SimulatedStore {
        let inner = self.inner();
        let mut rows = inner.durable.clone();
        for batch in &inner.pending[..count] {
            apply(&mut rows, &batch.writes());
        }
        let bytes = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        let survivor = Inner {
            rows: Arc::new(rows.clone()),
            durable: rows,
            bytes,
            capacity_bytes: inner.capacity_bytes,
            ..Inner::default()
        };
        SimulatedStore(Arc::new(Mutex::new(survivor)))
    }

    /// An independent store with the persisted rows, as in an image of the disk.
    pub fn snapshot(&self) -> SimulatedStore {
        self.survivor(0)
    }

    /// Number of batches since the last persist.
    pub fn unpersisted(&self) -> usize {
        self.inner().pending.len()
    }

    /// The size of the disk, beyond which the store has no room for snapshots and checkpoints.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.inner().capacity_bytes = bytes;
    }

    /// From now on, all writes and persists fail, or none.
    pub fn fail_writes(&self, fault: Option<InjectedFault>) {
        self.inner().write_fault = fault;
    }

    /// Flips a random bit in the value of a random row, and returns its key. `None` if there is no
    /// bit to flip.
    pub fn flip_bit(&self, rng: &mut Rng) -> Option<Bytes> {
        let mut inner = self.inner();
        if inner.rows.is_empty() {
            return None;
        }
        let chosen = rng.below(inner.rows.len() as u64) as usize;
        let (key, value) =
            inner.rows.iter().nth(chosen).map(|(key, value)| (key.clone(), value.clone()))?;
        if value.is_empty() {
            return None;
        }
        let bit = rng.below(value.len() as u64 * 8) as usize;
        let mut flipped = value.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let flipped = Bytes::from(flipped);
        Arc::make_mut(&mut inner.rows).insert(key.clone(), flipped.clone());
        if inner.durable.get(&key) == Some(&value) {
            inner.durable.insert(key.clone(), flipped);
        }
        Some(key)
    }

    /// Changes or deletes a row durably, as damage would.
    pub fn tamper(&self, key: &[u8], value: Option<Bytes>) {
        let mut inner = self.inner();
        let inner = &mut *inner;
        for rows in [Arc::make_mut(&mut inner.rows), &mut inner.durable] {
            match &value {
                Some(value) => drop(rows.insert(Bytes::copy_from_slice(key), value.clone())),
                None => drop(rows.remove(key)),
            }
        }
    }

    /// All rows, for tests.
    pub fn rows(&self) -> Vec<(Bytes, Bytes)> {
        self.inner().rows.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }
}

impl StateStore for SimulatedStore {
    type View = SimulatedView;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.inner().rows.get(key).cloned())
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        let mut inner = self.inner();
        inner.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        if let Some(fault) = inner.write_fault {
            inner.failed = Some("a write failed");
            // The batch may still have reached the disk.
            inner.pending.push(batch);
            return Err(fault.error("a batch could not be written"));
        }
        let grown = apply(Arc::make_mut(&mut inner.rows), &batch.writes());
        inner.bytes = inner.bytes.saturating_add_signed(grown);
        inner.pending.push(batch);
        Ok(())
    }

    fn persist(&self) -> Result<(), StoreError> {
        let mut inner = self.inner();
        inner.check()?;
        if let Some(fault) = inner.write_fault {
            inner.failed = Some("a sync failed");
            return Err(fault.error("the store could not be synced"));
        }
        for batch in std::mem::take(&mut inner.pending) {
            apply(&mut inner.durable, &batch.writes());
        }
        Ok(())
    }

    fn write_sorted(&self, rows: &mut dyn Iterator<Item = RowWrite>) -> Result<(), StoreError> {
        if self.inner().write_fault == Some(InjectedFault::DiskFull) {
            return Err(InjectedFault::DiskFull.error("no row was written"));
        }
        let is_torn =
            self.inner().write_fault.take_if(|fault| *fault == InjectedFault::Torn).is_some();
        let written = rows.filter(|row| !is_torn || row.key[0] == TABLE_STATE).collect();
        self.write(written)?;
        self.persist()
    }

    fn has_room(&self, bytes: usize) -> bool {
        let fits = bytes as u64 <= self.copy_space().usable;
        fits && self.inner().write_fault != Some(InjectedFault::DiskFull)
    }

    fn copy_space(&self) -> CopySpace {
        let inner = self.inner();
        let Some(capacity) = inner.capacity_bytes else { return CopySpace::UNLIMITED };
        let free = capacity.saturating_sub(inner.bytes);
        let floor = capacity / 32;
        CopySpace { free, usable: free, reserve: 0, floor, kept_for_puts: capacity / 8 }
    }

    fn view(&self) -> Result<SimulatedView, StoreError> {
        Ok(SimulatedView(self.inner().rows.clone()))
    }

    fn disk_bytes(&self) -> u64 {
        self.inner().bytes
    }
}

impl StoreView for SimulatedView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        visit_rows(self.range(from, to), visit)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        visit_rows(self.range(from, to).rev(), visit)
    }
}

impl SimulatedView {
    /// Empty if `to` is not after `from`.
    fn range(&self, from: &[u8], to: &[u8]) -> impl DoubleEndedIterator<Item = (&Bytes, &Bytes)> {
        self.0.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to.max(from))))
    }
}

fn visit_rows<'a>(
    rows: impl Iterator<Item = (&'a Bytes, &'a Bytes)>,
    visit: RowVisitor<'_>,
) -> Result<(), StoreError> {
    for (key, value) in rows {
        if visit(key, value).is_break() {
            break;
        }
    }
    Ok(())
}
