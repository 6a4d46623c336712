//! Estimates how much of each table is garbage, from samples of its rows.
//!
//! The sizes of the levels do not show it: a tombstone or a short value can replace a long one.

use super::choice::{Extent, file_bytes, overlapping};
use crate::store::StoreError;
use crate::store::engine::output::bytes_of;
use crate::store::engine::store_error;
use crate::store::engine::table::Table;
use crate::store::engine::tables::{Tables, find_in};
use crate::store::layout::CHUNK_BYTES;
use flotilla_types::Rng;
use lsm_tree::InternalValue;
use lsm_tree::table::data_block::DataBlockParsedItem;
use lsm_tree::table::util::SliceIndexes;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock};
use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const SAMPLES: u64 = 64;
/// Estimates are renewed when the rows written since then may have replaced this part of the store.
const UNNOTICED_PART: u64 = 64;

/// The last estimate for a table.
#[derive(Default)]
pub(in crate::store::engine) struct Findings {
    garbage_bytes: AtomicU64,
    /// The part that no new value of the same size has replaced. No merge will come for it.
    shrunk_bytes: AtomicU64,
    /// One more than the rows that checkpoints had written by then, or 0.
    stamp: AtomicU64,
}

/// How much garbage makes it worth rewriting a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Checkpoints keep coming, and there is plenty of space.
    Low,
    Usual,
    /// The node refuses puts, or soon will.
    Urgent,
}

#[derive(PartialEq, Eq)]
enum Fate {
    Needed,
    /// With the size of the row that replaces it.
    Garbage(u64),
}

/// What the search for garbage needs to know of a table.
pub(super) trait Estimated: Extent {
    fn findings(&self) -> &Findings;
    /// Whether its file would stay after it is replaced.
    fn is_in_view(&self) -> bool;
}

impl Estimated for Arc<Table> {
    fn findings(&self) -> &Findings {
        &self.findings
    }

    fn is_in_view(&self) -> bool {
        Arc::strong_count(self) > 1
    }
}

impl Findings {
    fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes.load(Relaxed)
    }

    /// The sample has seen the first `written_rows` rows.
    pub(super) fn record(&self, garbage_bytes: u64, shrunk_bytes: u64, written_rows: u64) {
        self.garbage_bytes.store(garbage_bytes, Relaxed);
        self.shrunk_bytes.store(shrunk_bytes, Relaxed);
        self.stamp.store(written_rows + 1, Relaxed);
    }

    pub(super) fn expire(&self) {
        self.stamp.store(0, Relaxed);
    }
}

/// The size of a table without its garbage, with a quarter more for the error of the estimate.
pub(super) fn remaining_bytes(table: &impl Estimated) -> u64 {
    table.file_bytes().saturating_sub(table.findings().garbage_bytes()) / 4 * 5
}

pub(super) fn total_bytes(runs: &[Vec<impl Estimated>]) -> u64 {
    runs.iter().flatten().map(|table| table.findings().garbage_bytes()).sum()
}

/// Each table with the number of its run.
fn with_runs<T>(runs: &[Vec<T>]) -> impl Iterator<Item = (usize, &T)> {
    runs.iter().enumerate().flat_map(|(at, run)| run.iter().map(move |table| (at, table)))
}

/// A row is garbage if a newer run has its key, and a tombstone also if no older one does.
fn fate_of(row: &InternalValue, run: usize, tables: &Tables) -> Result<Fate, StoreError> {
    let key = &row.key.user_key;
    Ok(match find_in(&tables.runs[run + 1..], key)? {
        Some(newer) => Fate::Garbage(if newer.is_tombstone() { 0 } else { bytes_of(&newer) }),
        None if row.is_tombstone() && find_in(&tables.runs[..run], key)?.is_none() => {
            Fate::Garbage(0)
        }
        None => Fate::Needed,
    })
}

/// Finds the garbage among rising rows of one run, by reading the newer rows beside them. With a
/// search for each key, a backlog of checkpoints would slow the very work that they wait for.
pub(super) struct Sieve<'a, I: Iterator> {
    pub(super) tables: &'a Tables,
    pub(super) run: usize,
    pub(super) newer: Peekable<I>,
    /// The newer rows may be far more than those of the run. Beyond these bytes, keys are searched.
    pub(super) bytes_left: u64,
}

impl<I: Iterator<Item = Result<InternalValue, StoreError>>> Sieve<'_, I> {
    pub(super) fn is_needed(&mut self, row: &InternalValue) -> Result<bool, StoreError> {
        let key = &row.key.user_key;
        let is_later = |newer: &I::Item| newer.as_ref().is_ok_and(|one| one.key.user_key > *key);
        while self.bytes_left > 0 {
            let Some(newer) = self.newer.next_if(|newer| !is_later(newer)).transpose()? else {
                let older = &self.tables.runs[..self.run];
                return Ok(!row.is_tombstone() || find_in(older, key)?.is_some());
            };
            if newer.key.user_key == *key {
                return Ok(false);
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes_of(&newer));
        }
        Ok(fate_of(row, self.run, self.tables)? == Fate::Needed)
    }
}

/// The table with the largest share of garbage, among those that are worth it and allowed.
pub(super) fn choose<T: Estimated>(
    runs: &[Vec<T>],
    need: Need,
    table_bytes: u64,
    is_allowed: impl Fn(&T) -> bool,
) -> Option<(usize, &T)> {
    // The least garbage, as parts of the table itself and of a full one.
    let (own_part, full_part) = match need {
        Need::Low => (3, 16),
        Need::Usual => (6, 256),
        Need::Urgent => (16, 1024),
    };
    let is_worth_it = |table: &T| {
        let Findings { garbage_bytes, shrunk_bytes, .. } = table.findings();
        let bytes = if need == Need::Low { shrunk_bytes } else { garbage_bytes }.load(Relaxed);
        bytes > (table.file_bytes() / own_part).max(table_bytes / full_part)
    };
    let candidates = with_runs(runs).filter(|(_, table)| is_worth_it(table) && is_allowed(table));
    candidates
        .max_by_key(|(_, table)| (table.findings().garbage_bytes() << 10) / table.file_bytes())
}

/// The tables whose estimates may be too low.
pub(super) fn outdated<T: Estimated>(
    runs: &[Vec<T>],
    need: Need,
    written_rows: u64,
) -> Vec<(usize, &T)> {
    let store_bytes: u64 = runs.iter().map(|run| file_bytes(run)).sum();
    let replaceable_rows = store_bytes / UNNOTICED_PART / CHUNK_BYTES as u64;
    // Even the longest rows must be many before they matter to many tables.
    let rows_max = if need == Need::Urgent {
        replaceable_rows / UNNOTICED_PART
    } else {
        replaceable_rows.max(with_runs(runs).count() as u64 / 8)
    };
    let is_outdated = |table: &T| match table.findings().stamp.load(Relaxed) {
        0 => true,
        stamp => stamp + rows_max <= written_rows,
    };
    with_runs(runs).filter(|(_, table)| is_outdated(table)).collect()
}

/// `tables` must have at least the first `written_rows` rows.
pub(super) fn estimate(
    table: &Arc<Table>,
    run: usize,
    tables: &Tables,
    written_rows: u64,
    note_sampled: impl Fn(u64),
) -> Result<(), StoreError> {
    let is_covered = tables.runs[run + 1..]
        .iter()
        .any(|newer| !overlapping(newer, table.first_key(), table.last_key()).is_empty());
    let (mut garbage_bytes, mut shrunk_bytes) = (0, 0);
    if is_covered || table.tombstone_count() > 0 {
        let samples = sample(table).map_err(|error| store_error("reading rows", error))?;
        for (row, row_bytes, weight) in samples {
            note_sampled(row_bytes);
            if let Fate::Garbage(newer_bytes) = fate_of(&row, run, tables)? {
                garbage_bytes += weight;
                shrunk_bytes += weight * row_bytes.saturating_sub(newer_bytes) / row_bytes;
            }
        }
    }
    table.findings.record(garbage_bytes, shrunk_bytes, written_rows);
    Ok(())
}

/// The rows at random bytes of the file, without their values, each with its size and the bytes
/// that it stands for. A table always gives the same ones, so no repetition finds more by luck.
fn sample(table: &Table) -> lsm_tree::Result<Vec<(InternalValue, u64, u64)>> {
    #[expect(clippy::disallowed_methods, reason = "the simulation replaces the engine")]
    let file = std::fs::File::open(&*table.path)?;
    let read_index = |handle| -> lsm_tree::Result<Vec<BlockHandle>> {
        let block = IndexBlock::new(Block::from_file(
            &file,
            handle,
            table.metadata.index_block_compression,
        )?);
        Ok(block.iter().map(|item| BlockHandle::new(item.offset, item.size)).collect())
    };
    let mut blocks = read_index(table.regions.tli)?;
    if table.regions.index.is_some() {
        blocks = blocks.into_iter().map(read_index).collect::<Result<Vec<_>, _>>()?.concat();
    }
    let mut rng = Rng::new(table.id());
    let count = SAMPLES.min(table.metadata.item_count);
    let weight = table.metadata.file_size / count;
    let mut offsets = (0..count).map(|at| at * weight + rng.below(weight.max(1))).peekable();
    let mut samples = Vec::new();
    for handle in blocks {
        let (start, size) = (*handle.offset(), u64::from(handle.size()));
        if offsets.peek().is_none_or(|offset| *offset >= start + size) {
            continue;
        }
        let block =
            DataBlock::new(Block::from_file(&file, handle, table.metadata.data_block_compression)?);
        let part =
            |at: Option<&SliceIndexes>| at.map_or(&[][..], |at| &block.as_slice()[at.0..at.1]);
        let parts = |row: &DataBlockParsedItem| {
            [row.prefix.as_ref(), Some(&row.key), row.value.as_ref()].map(part)
        };
        let length = |row: &DataBlockParsedItem| {
            parts(row).map(|part| part.len() as u64).iter().sum::<u64>()
        };
        let total: u64 = block.iter().map(|row| length(&row)).sum();
        let mut passed = 0;
        for row in block.iter() {
            passed += length(&row);
            while offsets.next_if(|offset| *offset < start + size * passed / total).is_some() {
                let key = parts(&row)[..2].concat();
                samples.push((
                    InternalValue::from_components(key, "", 0, row.value_type),
                    length(&row),
                    weight,
                ));
            }
        }
    }
    Ok(samples)
}
