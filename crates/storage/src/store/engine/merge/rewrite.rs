//! Runs one step: reads tables, writes their remaining rows, and replaces them in the list.

use super::choice::{
    Extent, LEVELS, Merge, SMALL_PART, SPANNED_TABLES_MAX, file_bytes, overlapping,
};
use super::garbage::Sieve;
use crate::store::StoreError;
use crate::store::engine::output::{Output, PART_BYTES, bytes_of};
use crate::store::engine::table::{Run, Table};
use crate::store::engine::tables::{Change, Tables};
use crate::store::engine::{Engine, store_error};
use crate::store::layout::{GENERATION_PREFIX_BYTES, TABLE_DATA};
use lsm_tree::merge::Merger;
use lsm_tree::{InternalValue, UserKey};
use std::sync::Arc;

/// A merge lists its new tables after about this many, or after each one if space is short.
const UNLISTED_TABLES_MAX: u64 = 4;
/// From this part of the usual size on, a table ends with its replica.
const REPLICA_PART_MIN: u64 = 8;
/// Writes that wait for a step get their turn after it has read this much.
const PROGRESS_BYTES: u64 = 64 << 10;

/// Why a step has not reached its end.
pub(super) enum Stop {
    /// The store closes.
    Stopped,
    Failed(StoreError),
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Stop {
        Stop::Failed(error)
    }
}

struct Rewrite<'a> {
    engine: &'a Engine,
    output: Output<'a>,
    /// See [`Change::run`].
    target: Option<usize>,
    /// The tables that the output replaces.
    removed: Run,
    last_key: Option<UserKey>,
    /// Since the last report of progress.
    read_bytes: u64,
    written_bytes: u64,
    /// The bytes that it has read since the last call of the pacer.
    paced_bytes: u64,
}

/// Ends tables where that makes their own merges cheap.
struct Borders<'a> {
    /// The tables of the level below that do not end before the last row.
    below: &'a [Arc<Table>],
    /// The rows of that level which the open table spans.
    spanned_bytes: u64,
    replica: Option<[u8; GENERATION_PREFIX_BYTES]>,
}

type Row = lsm_tree::Result<InternalValue>;

/// An error counts as within, so that it is reported.
fn is_up_to(row: &Row, last: &[u8]) -> bool {
    !row.as_ref().is_ok_and(|row| *row.key.user_key > *last)
}

fn is_before(row: &Row, key: &[u8]) -> bool {
    !row.as_ref().is_ok_and(|row| *row.key.user_key >= *key)
}

/// `older` has the runs below the target, and `run` gets the new tables: see [`Change::run`]. Fails
/// if it leaves less than `kept_free` bytes on the disk, unless it is very small.
pub(super) fn merge(
    engine: &Engine,
    merge: Merge<Arc<Table>>,
    older: Vec<Run>,
    run: Option<usize>,
    kept_free: u64,
) -> Result<(), Stop> {
    let is_move = merge.is_move();
    let Merge { upper, lower, target, .. } = merge;
    if is_move {
        engine.merges.note_minor_step(0);
        return Ok(engine.change(Change {
            removed: upper.concat(),
            added: upper.concat(),
            run,
            keeps_rows: true,
        })?);
    }
    let space = engine.space();
    let upper_bytes: u64 = upper.iter().flatten().map(Extent::file_bytes).sum();
    let is_small = upper_bytes + file_bytes(&lower) <= PART_BYTES;
    let mut rewrite = Rewrite::new(engine, run, if is_small { 0 } else { kept_free });
    let table_bytes = rewrite.output.sizes.table_bytes;
    let usual_bytes = UNLISTED_TABLES_MAX * table_bytes;
    let unlisted_bytes_max =
        if space.lacks(upper_bytes + 2 * usual_bytes) { table_bytes / 2 } else { usual_bytes };

    let below = older.last().filter(|_| target < LEVELS).map_or(&[][..], Vec::as_slice);
    let mut borders = Borders { below, spanned_bytes: 0, replica: None };
    let mut add = |rewrite: &mut Rewrite, row: Row| {
        let Some(row) = rewrite.read(row)? else { return Ok(()) };
        let key = &row.key.user_key;
        if row.is_tombstone() && older.iter().all(|run| overlapping(run, key, key).is_empty()) {
            return Ok(());
        }
        if borders.ends_before(key, rewrite.output.open_bytes, table_bytes) {
            rewrite.output.end_table()?;
        }
        rewrite.write(row)
    };
    let runs = upper.iter().map(|run| run.iter().flat_map(|table| table.all_rows()));
    let mut newer = Merger::new(runs.collect()).peekable();
    let mut unlisted_bytes = 0;
    for table in lower {
        // The upper tables stay listed meanwhile, and hide the copies of their rows.
        if unlisted_bytes >= unlisted_bytes_max
            && rewrite.may_end_table(unlisted_bytes - unlisted_bytes_max)
        {
            rewrite.list()?;
            unlisted_bytes = 0;
        }
        while let Some(row) = newer.next_if(|row| is_before(row, table.first_key())) {
            add(&mut rewrite, row)?;
        }
        let is_touched = newer.peek().is_some_and(|row| is_up_to(row, table.last_key()));
        if !is_touched && table.row_bytes() >= table_bytes / SMALL_PART {
            rewrite.output.end_table()?;
            continue;
        }
        for old in table.all_rows() {
            while let Ok(old) = &old
                && let Some(row) = newer.next_if(|row| is_up_to(row, &old.key.user_key))
            {
                add(&mut rewrite, row)?;
            }
            add(&mut rewrite, old)?;
        }
        unlisted_bytes += table.row_bytes();
        rewrite.removed.push(table);
    }
    newer.try_for_each(|row| add(&mut rewrite, row))?;
    rewrite.removed.extend(upper.concat());
    rewrite.list()
}

/// Replaces adjacent tables by one without their garbage. It frees space, so it may use almost all.
pub(super) fn clean(
    engine: &Engine,
    tables: Arc<Tables>,
    run: usize,
    old: Run,
) -> Result<(), Stop> {
    let mut rewrite = Rewrite::new(engine, Some(run), PART_BYTES);
    rewrite.output.frees_space = true;
    let (first, end) = (old[0].first_key(), [old[old.len() - 1].last_key(), &[0]].concat());
    let newer = tables.runs[run + 1..].iter().map(|run| overlapping(run, first, &end).to_vec());
    let newer = Tables::new(newer.collect());
    let mut sieve = Sieve {
        tables: &tables,
        run,
        newer: newer.rows(first, &end).peekable(),
        bytes_left: old.iter().map(Extent::row_bytes).sum(),
    };
    for row in old.iter().flat_map(|table| table.all_rows()) {
        if let Some(row) = rewrite.read(row)?
            && sieve.is_needed(&row)?
        {
            rewrite.write(row)?;
        }
    }
    drop(sieve);
    // Their tombstones may hide nothing any more.
    for newer in &tables.runs[run + 1..] {
        let above =
            old.iter().flat_map(|table| overlapping(newer, table.first_key(), table.last_key()));
        above.filter(|table| table.tombstone_count() > 0).for_each(|table| table.findings.expire());
    }
    rewrite.removed = old;
    rewrite.list()
}

impl<'a> Rewrite<'a> {
    fn new(engine: &'a Engine, target: Option<usize>, free_bytes_min: u64) -> Rewrite<'a> {
        let output = Output::new(engine, free_bytes_min);
        Rewrite {
            engine,
            output,
            target,
            removed: Vec::new(),
            last_key: None,
            read_bytes: 0,
            paced_bytes: 0,
            written_bytes: 0,
        }
    }

    /// The rows of one key must come from the newest to the oldest. Returns only the first.
    fn read(&mut self, row: Row) -> Result<Option<InternalValue>, Stop> {
        let row = row.map_err(|error| store_error("merging tables", error))?;
        self.read_bytes += bytes_of(&row);
        if self.read_bytes >= PROGRESS_BYTES {
            self.report();
        }
        if self.paced_bytes >= PART_BYTES {
            self.paced_bytes = 0;
            self.engine.renew_price();
            self.engine.wait_for_pacer();
        }
        if self.engine.merges.is_stopped() {
            return Err(Stop::Stopped);
        }
        let order = self.last_key.as_ref().cmp(&Some(&row.key.user_key));
        assert!(order.is_le(), "a merge reads its keys in order");
        self.last_key = Some(row.key.user_key.clone());
        Ok(order.is_lt().then_some(row))
    }

    fn write(&mut self, row: InternalValue) -> Result<(), Stop> {
        self.written_bytes += bytes_of(&row);
        Ok(self.output.add(row)?)
    }

    fn report(&mut self) {
        self.paced_bytes += self.read_bytes;
        self.engine.merges.note_read(std::mem::take(&mut self.read_bytes));
        self.engine.merges.note_written(std::mem::take(&mut self.written_bytes));
    }

    /// Whether the open table is large enough to end, or the listing is long overdue.
    fn may_end_table(&self, overdue_bytes: u64) -> bool {
        self.output.open_bytes + overdue_bytes >= self.output.sizes.table_bytes / 2
    }

    fn list(&mut self) -> Result<(), Stop> {
        self.report();
        let (removed, added) = (std::mem::take(&mut self.removed), self.output.take()?);
        self.engine.change(Change { removed, added, run: self.target, keeps_rows: true })?;
        self.engine.delete_unused();
        Ok(())
    }
}

impl Borders<'_> {
    fn ends_before(&mut self, key: &[u8], open_bytes: u64, table_bytes: u64) -> bool {
        let mut is_at_border = self.below.is_empty() && open_bytes >= table_bytes;
        while let [table, rest @ ..] = self.below
            && table.last_key() < key
        {
            self.spanned_bytes += table.row_bytes();
            (self.below, is_at_border) = (rest, true);
        }
        let replica = key.first_chunk().copied().filter(|_| key[0] == TABLE_DATA);
        let is_next_replica = std::mem::replace(&mut self.replica, replica) != replica;
        let ends = open_bytes == 0
            || (is_at_border && open_bytes >= table_bytes / 4 * 3)
            || (is_next_replica && open_bytes >= table_bytes / REPLICA_PART_MIN)
            || self.spanned_bytes >= SPANNED_TABLES_MAX * table_bytes;
        if ends {
            self.spanned_bytes = 0;
        }
        ends
    }
}
