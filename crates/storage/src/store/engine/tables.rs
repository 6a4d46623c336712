//! Our own list of tables, which all reads use.
//!
//! The engine locks its list while it syncs and deletes files. And while one of its snapshots is
//! open, it keeps every table that was written since, which can be many times the data.

use super::gaps::{Direction, Gaps, Span, Streak};
use super::{Engine, is_damage, store_error};
use crate::store::{RowVisitor, StoreError, StoreView};
use bytes::Bytes;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Table, TableId, UserKey};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::rc::Rc;
use std::sync::Arc;

pub(super) struct Tables {
    /// They have all writes with lower numbers. The engine's memtable is always empty.
    pub(super) number: SeqNo,
    /// The newest run first. The tables of a run are sorted and do not overlap.
    runs: Vec<Vec<Arc<Table>>>,
    /// The runs of the first level. Each checkpoint adds one.
    pub(super) uncompacted_runs: usize,
    skips_damage: bool,
    gaps: Gaps,
}

/// A view of the store on disk. It keeps the files of its tables.
pub struct EngineView {
    pub(super) tables: Arc<Tables>,
    pub(super) _engine: Arc<Engine>,
}

impl Tables {
    /// The present tables of the engine. Adds new ones to `held`.
    pub(super) fn of(
        tree: &AnyTree,
        number: SeqNo,
        held: &mut BTreeMap<TableId, Arc<Table>>,
    ) -> Arc<Tables> {
        let mut hold = |table: &Table| {
            Arc::clone(held.entry(table.id()).or_insert_with(|| Arc::new(table.clone())))
        };
        let version = tree.current_version();
        let runs = version
            .iter_levels()
            .flat_map(|level| level.iter())
            .map(|run| run.iter().map(&mut hold).collect())
            .collect();
        let uncompacted_runs = version.l0().run_count();
        Arc::new(Tables {
            number,
            runs,
            uncompacted_runs,
            skips_damage: false,
            gaps: Gaps::default(),
        })
    }

    /// The newest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Table>> {
        self.runs.iter().flatten()
    }

    pub(super) fn only(&self, keep: impl Fn(&Table) -> bool) -> Tables {
        Tables {
            runs: self
                .runs
                .iter()
                .map(|run| run.iter().filter(|table| keep(table)).cloned().collect())
                .collect(),
            gaps: Gaps::default(),
            ..*self
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.iter().map(|table| table.metadata.file_size).sum()
    }

    /// The memory of the tables outside the cache.
    pub(super) fn index_bytes(&self) -> u64 {
        let of_table = |table: &Arc<Table>| {
            let filter = table.regions.filter_tli.map_or(0, |block| block.size());
            table.pinned_block_index_size() as u64
                + u64::from(filter + table.regions.metadata.size())
        };
        self.iter().map(of_table).sum()
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let row = self.find(key)?.filter(|row| !row.is_tombstone());
        // A slice would keep its whole block in memory, outside of any limit.
        Ok(row.map(|row| Bytes::copy_from_slice(&row.value)))
    }

    /// The newest value or tombstone of a key.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<InternalValue>, StoreError> {
        let hash = standard_bloom::Builder::get_hash(key);
        for run in &self.runs {
            if let Some(table) = overlapping(run, key, key).first()
                && let Some(row) = table
                    .get(key, SeqNo::MAX, hash)
                    .map_err(|error| store_error("reading a row", error))?
            {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    /// Visits the rows from `from` (inclusive) to `to` (exclusive).
    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        direction: Direction,
        visit: RowVisitor<'_>,
    ) -> Result<(), StoreError> {
        let mut rest = Span { from: from.to_vec(), to: to.to_vec() };
        while let Some(part) = self.gaps.take_part(&mut rest, direction) {
            let rows = self.rows(&part.from, &part.to);
            let flow = match direction {
                Direction::Forward => self.visit_rows(rows, visit)?,
                Direction::Backward => self.visit_rows(rows.rev(), visit)?,
            };
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn visit_rows(
        &self,
        rows: impl Iterator<Item = Result<InternalValue, StoreError>>,
        visit: RowVisitor<'_>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let mut tombstones = Streak::default();
        for row in rows {
            let row = row?;
            if row.is_tombstone() {
                tombstones.add(row.key.user_key);
                continue;
            }
            tombstones.end(&self.gaps);
            if visit(&row.key.user_key, &row.value).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        tombstones.end(&self.gaps);
        Ok(ControlFlow::Continue(()))
    }

    pub(super) fn first_key(&self, from: &[u8], to: &[u8]) -> Result<Option<UserKey>, StoreError> {
        let mut first = None;
        self.scan(from, to, Direction::Forward, &mut |key, _| {
            first = Some(UserKey::from(key));
            ControlFlow::Break(())
        })?;
        Ok(first)
    }

    /// A filter that drops the errors of damaged blocks, if this list skips damage.
    fn damage_filter(
        &self,
        table: &Table,
        has_skipped: &Rc<Cell<bool>>,
    ) -> impl FnMut(&lsm_tree::Result<InternalValue>) -> bool + use<> {
        let has_skipped = Rc::clone(has_skipped);
        // After an error, the table continues with its next block. It has no more blocks than rows.
        let mut skips_left = if self.skips_damage { table.metadata.item_count } else { 0 };
        move |row| {
            let is_skipped = skips_left > 0 && row.as_ref().is_err_and(is_damage);
            if is_skipped {
                skips_left -= 1;
                has_skipped.set(true);
            }
            !is_skipped
        }
    }

    /// The newest value or tombstone of each key in a range.
    fn rows(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<InternalValue, StoreError>> {
        let bounds = (Bound::Included(UserKey::from(from)), Bound::Excluded(UserKey::from(to)));
        let has_skipped = Rc::new(Cell::new(false));
        let runs = if from < to { &self.runs[..] } else { &[] };
        let runs = runs.iter().map(|run| {
            let bounds = bounds.clone();
            let has_skipped = Rc::clone(&has_skipped);
            overlapping(run, from, to).iter().flat_map(move |table| {
                table.range(bounds.clone()).filter(self.damage_filter(table, &has_skipped))
            })
        });
        MvccStream::new(Merger::new(runs.collect())).filter_map(move |row| {
            match row {
                // A skipped block may have a newer value, or a tombstone.
                Ok(row) if has_skipped.get() && !row.is_tombstone() => {
                    match self.find(&row.key.user_key) {
                        Err(StoreError::Damaged(_)) => None,
                        found => found.transpose(),
                    }
                }
                row => Some(row.map_err(|error| store_error("reading rows", error))),
            }
        })
    }
}

/// The tables of a run that may have keys from `first` to `last`.
pub(super) fn overlapping<'a>(
    run: &'a [Arc<Table>],
    first: &[u8],
    last: &[u8],
) -> &'a [Arc<Table>] {
    let run = &run[run.partition_point(|table| **table.metadata.key_range.max() < *first)..];
    &run[..run.iter().take_while(|table| **table.metadata.key_range.min() <= *last).count()]
}

impl StoreView for EngineView {
    fn keep_only(&mut self, prefix: &[u8]) {
        let may_have_prefix = |table: &Table| {
            let min = table.metadata.key_range.min();
            let max = table.metadata.key_range.max();
            **max >= *prefix && (**min < *prefix || min.starts_with(prefix))
        };
        self.tables = Arc::new(self.tables.only(may_have_prefix));
    }

    fn skip_damage(&mut self) {
        self.tables = Arc::new(Tables { skips_damage: true, ..self.tables.only(|_| true) });
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tables.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        self.tables.scan(from, to, Direction::Forward, visit)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        self.tables.scan(from, to, Direction::Backward, visit)
    }
}
