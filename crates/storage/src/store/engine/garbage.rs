//! Frees the space of deleted rows (docs/decisions/0029-garbage.md).
//!
//! The engine compacts tables by their size. Tombstones are small, so they may never reach the rows
//! that they delete.

use super::samples::Samples;
use super::tables::Tables;
use super::{Engine, lock};
use crate::store::StoreError;
use flotilla_types::ColdCollect;
use lsm_tree::{AbstractTree, KeyRange, SeqNo, Table, TableId, UserKey};
use std::collections::{BTreeMap, BTreeSet};

/// One step reads a row for at most this many tables, so that other compactions do not wait long.
pub(super) const EXAMINED_TABLES_MAX: usize = 64;
/// All tables are compacted if deleted rows take this part of them.
const GARBAGE_PART: u64 = 3;
/// An estimate from one row of each table may be wrong by this many tables.
const ERROR_TABLES: u64 = 4;
/// A store up to the size of this many tables needs more samples, and is quickly read.
const SAMPLED_TABLES_MAX: u64 = 32;
/// Less garbage than this part of a table is not worth a compaction.
const NEGLIGIBLE_TABLE_PART: u64 = 64;
/// No other compaction runs meanwhile. With more remaining rows, writes would have to wait for it.
const REWRITTEN_BYTES_MAX: u64 = 16 << 30;
/// With less free space, any delete starts a compaction of all tables. It is slightly more than a
/// node needs to accept puts.
const LOW_FREE_BYTES: u64 = 300 << 20;
const LOW_FREE_PART: u64 = 7;

/// The results of earlier searches for garbage.
#[derive(Default)]
pub(super) struct Findings {
    pass: Pass,
    survivors: Survivors,
    samples: Samples,
    /// The list of tables at the last search.
    searched: SeqNo,
    /// The last list that was sampled, and its bytes of garbage.
    sampled: Option<(SeqNo, u64)>,
}

/// An examination of all tables, in several steps.
#[derive(Default)]
struct Pass {
    /// The list of tables at its start.
    number: SeqNo,
    unexamined: BTreeSet<TableId>,
    /// The size of the examined tables that end with a deleted row.
    garbage_bytes: u64,
}

/// The estimated space of deleted rows.
#[derive(Clone, Copy)]
struct Garbage {
    bytes: u64,
    /// A smaller estimate is not significant.
    bytes_min: u64,
}

/// For mostly deleted tables, a key in their range that still had a row. It saves reading them
/// again.
#[derive(Default)]
struct Survivors(BTreeMap<TableId, UserKey>);

impl Engine {
    /// Drops a table whose rows are all deleted. If there is none and no other compaction is due,
    /// may compact all tables. Returns whether another step should follow.
    pub(super) fn collect_garbage(
        &self,
        findings: &mut Findings,
        is_idle: bool,
    ) -> Result<bool, StoreError> {
        let tables = self.tables();
        let tombstones = tables.only(|table| table.tombstone_count() > 0);
        if tombstones.bytes() == 0 {
            return Ok(false);
        }
        if let Some(dead) = findings.find_dead_table(&tables, &tombstones)? {
            return self.drop_tables(&dead.metadata.key_range, &tables);
        }
        if !is_idle {
            return Ok(false);
        }
        if findings.pass.number != tables.number || !findings.pass.unexamined.is_empty() {
            return Ok(true);
        }
        let table_bytes = self.sizes().table_bytes;
        let garbage = match self.sample_garbage(findings, &tables)? {
            Some(bytes) => Garbage { bytes, bytes_min: table_bytes / NEGLIGIBLE_TABLE_PART },
            None => Garbage {
                bytes: findings.pass.garbage_bytes,
                bytes_min: ERROR_TABLES * table_bytes,
            },
        };
        let bytes = tables.bytes();
        drop((tables, tombstones));
        if !self.is_rewrite_due(bytes, garbage) {
            return Ok(false);
        }
        self.compact(|number| self.tree().major_compact(table_bytes, number)).map(|()| true)
    }

    /// A closer estimate for a small store. `None` while its tables change between searches, so
    /// that heavy writes do not pay for it.
    fn sample_garbage(
        &self,
        findings: &mut Findings,
        tables: &Tables,
    ) -> Result<Option<u64>, StoreError> {
        let has_changed = std::mem::replace(&mut findings.searched, tables.number) != tables.number;
        if has_changed || tables.bytes() > SAMPLED_TABLES_MAX * self.sizes().table_bytes {
            return Ok(None);
        }
        if findings.sampled.is_none_or(|(number, _)| number != tables.number) {
            let bytes = findings.samples.garbage_bytes(tables, &self.compactions)?;
            findings.sampled = Some((tables.number, bytes));
        }
        Ok(findings.sampled.map(|(_, bytes)| bytes))
    }

    fn is_rewrite_due(&self, bytes: u64, garbage: Garbage) -> bool {
        let (free, total) = self.space().unwrap_or((u64::MAX, 0));
        let low = LOW_FREE_BYTES.min(total / LOW_FREE_PART);
        let remaining = bytes - garbage.bytes;
        let margin = ERROR_TABLES * self.sizes().table_bytes;
        // The old tables stay until the end, and the sample may be wrong.
        if free < low {
            return remaining < free + margin;
        }
        garbage.bytes >= garbage.bytes_min.max(bytes / GARBAGE_PART)
            && remaining <= REWRITTEN_BYTES_MAX
            && free > low + remaining + remaining / 2
    }

    /// Drops all tables within a range, unless one of them is newer than `examined`.
    fn drop_tables(&self, range: &KeyRange, examined: &Tables) -> Result<bool, StoreError> {
        let _writing = lock(&self.writing);
        let within = |tables: &Tables| {
            tables.iter().filter(|table| range.contains_range(&table.metadata.key_range)).count()
        };
        if within(&self.tables()) == within(examined) {
            self.compact(|_| self.tree().drop_range::<&UserKey, _>(range.min()..=range.max()))?;
        }
        Ok(true)
    }
}

impl Findings {
    /// Examines the next tables of the pass, the oldest first. After the last one, a new pass
    /// begins if the tables have changed.
    fn find_dead_table<'a>(
        &mut self,
        tables: &'a Tables,
        tombstones: &Tables,
    ) -> Result<Option<&'a Table>, StoreError> {
        let listed: BTreeSet<TableId> = tables.iter().map(|table| table.id()).cold_collect();
        self.survivors.0.retain(|id, _| listed.contains(id));
        let pass = &mut self.pass;
        pass.unexamined.retain(|id| listed.contains(id));
        if pass.unexamined.is_empty() && pass.number != tables.number {
            *pass = Pass { number: tables.number, unexamined: listed, garbage_bytes: 0 };
        }
        let unexamined = tables.iter().rev().filter(|table| pass.unexamined.contains(&table.id()));
        let next: Vec<_> = unexamined.take(EXAMINED_TABLES_MAX).collect();
        for table in next {
            // A table ends where it is full, so its last row is a sample weighted by size.
            let last_row = tombstones.find(table.metadata.key_range.max())?;
            if last_row.is_some_and(|row| row.is_tombstone()) {
                if self.survivors.is_dead(table, tables)? {
                    return Ok(Some(table));
                }
                pass.garbage_bytes += table.metadata.file_size;
            }
            pass.unexamined.remove(&table.id());
        }
        Ok(None)
    }
}

impl Survivors {
    /// Whether the table's key range is empty, and stays empty once the tables inside it are
    /// dropped.
    fn is_dead(&mut self, table: &Table, tables: &Tables) -> Result<bool, StoreError> {
        let range = &table.metadata.key_range;
        let end = [&**range.max(), &[0]].concat();
        let others = tables.only(|other| !range.contains_range(&other.metadata.key_range));
        let last_seen = self.0.get(&table.id()).unwrap_or(range.min()).clone();
        if others.get(&last_seen)?.is_some() {
            return Ok(false);
        }
        for (from, to) in [(&*last_seen, &*end), (range.min(), &last_seen)] {
            for tables in [tables, &others] {
                if let Some(key) = tables.first_key(from, to)? {
                    self.0.insert(table.id(), key);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
