//! Reads the rows in memory together with those of the engine.

use crate::store::memtable::{Row, SortedRows};
use crate::store::{RowCheck, RowVisitor, StoreError, StoreView, ViewBytes, checked};
use bytes::Bytes;
use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A scan that reads at least this many deleted rows in memory is slowed by them.
const SLOW_SCAN_TOMBSTONES: usize = 64;

/// A view of the rows in memory and in the engine.
pub struct RecentView<V> {
    /// The newest first.
    pub(super) layers: [SortedRows; 2],
    pub(super) engine: V,
    pub(super) scanned_tombstones: Arc<AtomicUsize>,
}

impl<V> RecentView<V> {
    /// The outer `None` means that the engine decides.
    fn find_in_memory(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.layers.iter().find_map(|layer| layer.get(key)).map(Row::shared_value)
    }
}

impl<V: StoreView> StoreView for RecentView<V> {
    fn keep_only(&mut self, prefix: &[u8]) {
        for layer in &mut self.layers {
            layer.keep_only(prefix);
        }
        self.engine.keep_only(prefix);
    }

    fn bytes(&self) -> Option<ViewBytes> {
        let recent_bytes = self.layers.iter().map(|layer| layer.bytes as u64).sum();
        Some(ViewBytes { recent_bytes, ..self.engine.bytes()? })
    }

    fn skip_damage(&mut self) {
        self.engine.skip_damage();
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.find_in_memory(key).map_or_else(|| self.engine.get(key), Ok)
    }

    fn get_often(&self, key: &[u8], check: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
        match self.find_in_memory(key) {
            Some(row) => checked(row, check),
            None => self.engine.get_often(key, check),
        }
    }

    fn get_bulk(&self, key: &[u8], check: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
        self.find_in_memory(key).map_or_else(|| self.engine.get_bulk(key, check), Ok)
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
    let mut newer = newer.peekable();
    let mut older = older.peekable();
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
