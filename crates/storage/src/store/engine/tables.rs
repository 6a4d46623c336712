//! The tables of the store at one moment, and the reads of their rows.

use super::gaps::{Direction, Gaps, Span, Streak};
use super::list::ListedRuns;
use super::merge::{Extent, LEVELS, overlapping};
use super::sizing::Totals;
use super::table::{Run, Table};
use super::{Engine, is_damage, store_error};
use crate::store::layout::prefix_end;
use crate::store::row_cache::Period;
use crate::store::{RowCheck, RowVisitor, StoreError, StoreView, ViewBytes, checked};
use bytes::Bytes;
use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{InternalValue, UserKey};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::rc::Rc;
use std::sync::Arc;

pub(super) struct Tables {
    /// The oldest first: the [`LEVELS`], and then one for each checkpoint that is not merged yet.
    pub(super) runs: Vec<Run>,
    pub(super) totals: Totals,
    skips_damage: bool,
    gaps: Arc<Gaps>,
}

/// An atomic change of the list.
pub(super) struct Change {
    pub(super) removed: Vec<Arc<Table>>,
    pub(super) added: Run,
    /// The run that gets the added tables. `None` for a new one.
    pub(super) run: Option<usize>,
    /// Whether reads find the same rows afterwards.
    pub(super) keeps_rows: bool,
}

/// A view of the store on disk. It keeps the files of its tables.
pub struct EngineView {
    pub(super) tables: Arc<Tables>,
    pub(super) engine: Arc<Engine>,
    /// It was taken before the tables.
    pub(super) period: Option<Period>,
    /// It may lack the tables with other rows.
    pub(super) prefix: Vec<u8>,
}

impl Tables {
    pub(super) fn new(runs: Vec<Run>) -> Tables {
        let totals = runs.iter().flatten().fold(Totals::default(), |sum, table| sum + table.totals);
        Tables { runs, totals, skips_damage: false, gaps: Arc::default() }
    }

    pub(super) fn after(&self, change: &Change) -> Tables {
        let mut removed = BTreeSet::from_iter(change.removed.iter().map(|table| table.id()));
        let mut runs = self.runs.clone();
        runs.iter_mut().for_each(|run| run.retain(|table| !removed.remove(&table.listed.id)));
        assert!(removed.is_empty(), "a change removes only listed tables");
        runs.push(Vec::new());
        let run = &mut runs[change.run.unwrap_or(self.runs.len())];
        for table in &change.added {
            let at = run.partition_point(|other| other.last_key() < table.first_key());
            assert!(
                run.get(at).is_none_or(|next| table.last_key() < next.first_key()),
                "tables of a run overlap"
            );
            run.insert(at, Arc::clone(table));
        }
        runs.extract_if(LEVELS.., |run| run.is_empty()).for_each(drop);
        let gaps = if change.keeps_rows { Arc::clone(&self.gaps) } else { Arc::default() };
        Tables { gaps, ..Tables::new(runs) }
    }

    pub(super) fn listed(&self) -> ListedRuns {
        self.runs.iter().map(|run| run.iter().map(|table| table.listed).collect()).collect()
    }

    pub(super) fn checkpoints(&self) -> usize {
        self.runs.len() - LEVELS
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.runs.iter().flatten()
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let row = find_in(&self.runs, key)?.filter(|row| !row.is_tombstone());
        // A slice would keep its whole block in memory, outside of any limit.
        Ok(row.map(|row| Bytes::copy_from_slice(&row.value)))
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
    pub(super) fn rows(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<InternalValue, StoreError>> {
        let bounds = (Bound::Included(UserKey::from(from)), Bound::Excluded(UserKey::from(to)));
        let has_skipped = Rc::new(Cell::new(false));
        let runs = if from < to { &self.runs[..] } else { &[] };
        let runs = runs.iter().filter(|run| !run.is_empty()).map(|run| {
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
                    match find_in(&self.runs, &row.key.user_key) {
                        Err(StoreError::Damaged(_)) => None,
                        found => found.transpose(),
                    }
                }
                row => Some(row.map_err(|error| store_error("reading rows", error))),
            }
        })
    }
}

/// The newest value or tombstone of a key.
pub(super) fn find_in(runs: &[Run], key: &[u8]) -> Result<Option<InternalValue>, StoreError> {
    let hash = standard_bloom::Builder::get_hash(key);
    for run in runs.iter().rev() {
        if let Some(table) = run.get(run.partition_point(|table| table.last_key() < key))
            && table.first_key() <= key
            && let Some(row) =
                table.find(key, hash).map_err(|error| store_error("reading a row", error))?
        {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

impl StoreView for EngineView {
    fn keep_only(&mut self, prefix: &[u8]) {
        self.prefix = prefix.to_vec();
        let end = prefix_end(prefix);
        let runs = self.tables.runs.iter().map(|run| overlapping(run, prefix, &end).to_vec());
        self.tables = Arc::new(Tables {
            skips_damage: self.tables.skips_damage,
            ..Tables::new(runs.collect())
        });
    }

    fn bytes(&self) -> Option<ViewBytes> {
        let Totals { file_bytes, row_bytes, .. } = self.tables.totals;
        Some(ViewBytes { file_bytes, row_bytes, recent_bytes: 0 })
    }

    fn skip_damage(&mut self) {
        self.tables =
            Arc::new(Tables { skips_damage: true, ..Tables::new(self.tables.runs.clone()) });
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.tables.get(key)
    }

    fn get_often(&self, key: &[u8], check: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
        assert!(key.starts_with(&self.prefix), "an outdated row must not enter the cache");
        let read = || checked(self.get(key)?, check);
        self.period.map_or_else(read, |period| self.engine.rows.get_in(period, key, read))
    }

    fn get_bulk(&self, key: &[u8], _: RowCheck<'_>) -> Result<Option<Bytes>, StoreError> {
        let row = find_in(&self.tables.runs, key)?.filter(|row| !row.is_tombstone());
        Ok(row.map(|row| row.value.into()))
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        self.tables.scan(from, to, Direction::Forward, visit)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), StoreError> {
        self.tables.scan(from, to, Direction::Backward, visit)
    }
}
