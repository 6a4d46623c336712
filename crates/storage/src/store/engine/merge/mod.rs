//! Keeps reads fast and frees space, in small steps (docs/decisions/0029-garbage.md).
//!
//! | Module | Content |
//! |---|---|
//! | `choice` | which tables are merged next |
//! | `garbage` | which table is rewritten without its garbage |
//! | `rewrite` | runs either kind of step |
//! | `pacing` | when merges pause, and when checkpoints do |

mod choice;
mod garbage;
pub(super) mod pacing;
mod rewrite;

use super::output::PART_BYTES;
use super::space::Space;
use super::table::Table;
use super::{Engine, disk_full, lock};
use crate::store::{CompactionPacer, MergeStatus, StoreError};
use choice::{Conditions, Owed};
use flotilla_types::Rng;
use garbage::Need;
use rewrite::Stop;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard};

pub(super) use choice::{Extent, LEVELS, file_bytes, overlapping};
pub(super) use garbage::Findings;

/// With space for fewer tables, garbage is removed during writes too, or even before any merge.
const SHORT_TABLES: u64 = 16;
const URGENT_TABLES: u64 = 3;
/// The tables that one step samples: at low need, beside known garbage, and otherwise.
const SAMPLED_TABLES_MIN: usize = 2;
const SAMPLED_TABLES_USUAL: usize = 4;
const SAMPLED_TABLES_MAX: usize = 64;

/// What other threads share with the one that merges.
#[derive(Default)]
pub(super) struct Merges {
    /// Only its holder removes tables or changes levels, so the runs of a step keep their numbers.
    state: Mutex<State>,
    pub(super) pacer: Mutex<Option<Box<dyn CompactionPacer>>>,
    pub(super) is_stopped: AtomicBool,
    /// The threads that need `state` at once.
    interruptions: AtomicUsize,
    /// Whether a step runs, or the last one has asked for another.
    pub(super) is_working: AtomicBool,
    holds_writes: AtomicBool,
    needs_views_closed: AtomicBool,
    /// By checkpoints, since the start.
    written_rows: AtomicU64,
    read_bytes: AtomicU64,
    backlog_bytes: AtomicU64,
    garbage_bytes: AtomicU64,
    reserved_bytes: AtomicU64,
    /// Of finished tables that are not listed yet.
    pub(super) output_bytes: AtomicU64,
}

#[derive(Default)]
pub(super) struct State {
    owed: Owed,
    /// The written rows when a step has last found no work. Until there are more, it is idle.
    rested_at: Option<u64>,
    shortage: Option<Shortage>,
    searches: u64,
}

/// A step ran out of space. Each attempt fills the disk, so the next one waits for a change.
#[derive(Clone, Copy)]
struct Shortage {
    written_rows: u64,
    usable_bytes: u64,
    reserved_bytes: u64,
}

impl Merges {
    /// Ends the running step, and holds up the next one.
    pub(super) fn interrupt(&self) -> MutexGuard<'_, State> {
        self.interruptions.fetch_add(1, Relaxed);
        let mut state = lock(&self.state);
        self.interruptions.fetch_sub(1, Relaxed);
        state.shortage = None;
        state
    }

    fn must_end(&self) -> bool {
        self.is_stopped.load(Relaxed) || self.interruptions.load(Relaxed) > 0
    }

    /// Readers must see the rows already.
    pub(super) fn note_checkpoint(&self, rows: u64) {
        self.written_rows.fetch_add(rows, Release);
    }

    fn note_work(&self, read_bytes: u64, written_bytes: u64) {
        self.read_bytes.fetch_add(read_bytes, Relaxed);
        if let Some(pacer) = &mut *lock(&self.pacer) {
            pacer.note_written(written_bytes);
        }
    }

    pub(super) fn status(&self) -> MergeStatus {
        MergeStatus {
            read_bytes: self.read_bytes.load(Relaxed),
            backlog_bytes: self.backlog_bytes.load(Relaxed),
            garbage_bytes: self.garbage_bytes.load(Relaxed),
            extra_bytes: self.reserved_bytes.load(Relaxed) + self.output_bytes.load(Relaxed),
            holds_writes: self.holds_writes.load(Relaxed),
            needs_views_closed: self.needs_views_closed.load(Relaxed),
        }
    }
}

impl Engine {
    /// Runs one step. Returns whether another should follow at once.
    pub(super) fn merge_next(&self) -> Result<bool, StoreError> {
        let merges = &self.merges;
        if merges.must_end() {
            std::thread::yield_now();
            return Ok(!merges.is_stopped.load(Relaxed));
        }
        self.delete_unused();
        let mut state = lock(&merges.state);
        if state.shortage.is_some() && self.garbage_would_admit_puts() {
            lock(&self.reserve).release();
        }
        let (rows, space) = (merges.written_rows.load(Acquire), self.space());
        let table_bytes = self.options.table_bytes.0;
        let is_short = self.need(space, false) != Need::Low;
        merges.needs_views_closed.store(is_short && self.has_old_views(), Relaxed);
        let reserved_bytes = lock(&self.reserve).bytes;
        if state.shortage.is_some_and(|then| {
            then.written_rows == rows
                && then.reserved_bytes == reserved_bytes
                && space.usable < then.usable_bytes + table_bytes / 4
        }) {
            // Samples need no space, and may show enough garbage to release the reserve.
            let sampled = self.renew_estimates(SAMPLED_TABLES_MAX, &mut state, Need::Urgent, rows);
            self.count_backlog();
            return Err(if let Err(Stop::Failed(error)) = sampled { error } else { disk_full() });
        }
        merges.is_working.store(true, Relaxed);
        self.count_backlog();
        let result = match self.run_step(&mut state, rows, space) {
            Ok(has_more) => Ok(has_more),
            Err(Stop::Interrupted) => Ok(!merges.is_stopped.load(Relaxed)),
            Err(Stop::Failed(error)) => Err(error),
        };
        let space_after = self.space();
        state.shortage = matches!(result, Err(StoreError::DiskFull(_))).then(|| Shortage {
            written_rows: rows,
            usable_bytes: space.usable.min(space_after.usable),
            reserved_bytes,
        });
        let store_bytes = self.tables().totals.file_bytes;
        lock(&self.reserve).adapt(&self.disk, space_after, store_bytes, table_bytes);
        if !matches!(result, Ok(true)) {
            state.rested_at = Some(rows);
            merges.is_working.store(false, Relaxed);
            self.count_backlog();
        }
        self.note_relief();
        result
    }

    /// Whether puts are refused, but would pass without the garbage and the reserve. For less,
    /// the reserve is kept until keys are deleted.
    fn garbage_would_admit_puts(&self) -> bool {
        let space = self.space();
        let garbage_bytes = self.merges.garbage_bytes.load(Relaxed);
        garbage_bytes > 0
            && !space.resumes_puts(0)
            && space.resumes_puts(garbage_bytes + lock(&self.reserve).bytes)
    }

    fn run_step(&self, state: &mut State, rows: u64, space: Space) -> Result<bool, Stop> {
        let is_idle = state.rested_at == Some(rows);
        let need = if state.shortage.is_some() { Need::Urgent } else { self.need(space, is_idle) };
        // With little room, a merge takes few checkpoints, and rewrites a whole level for them. So
        // they pile up while garbage makes room, although each one slows the search for it.
        let runs_max = if space.accepts_puts() { 2 * pacing::RUNS_SLOW } else { pacing::RUNS_SLOW };
        let has_many_runs = self.tables().checkpoints() >= runs_max;
        let is_garbage_first = need == Need::Urgent && (!has_many_runs || state.shortage.is_some());
        if is_garbage_first && self.free_garbage(state, need, rows)? {
            return Ok(true);
        }
        // A merge takes the space for puts only if it cannot wait, or they are refused anyway.
        let spares_puts = !has_many_runs && space.accepts_puts();
        let kept_free = if spares_puts { space.needed_for_puts() } else { space.floor() };
        let conditions = self.conditions(space.free.saturating_sub(kept_free), is_idle, state);
        let chosen = choice::choose(&self.tables().runs, conditions);
        if let Some(merge) = chosen {
            let owed = merge.owed;
            rewrite::merge(self, merge, kept_free)?;
            state.owed = owed;
            return Ok(true);
        }
        let has_freed = !is_garbage_first && self.free_garbage(state, need, rows)?;
        Ok(has_freed
            || (need == Need::Urgent && !garbage::outdated(&self.tables(), need, rows).is_empty()))
    }

    fn conditions(&self, room: u64, is_idle: bool, state: &State) -> Conditions {
        let table_bytes = self.tables().totals.sizes(&self.options).table_bytes;
        // Small checkpoints are merged even on a full disk.
        let room = room.max(PART_BYTES.min(self.space().usable / 4));
        let is_space_short = !is_idle && self.need(self.space(), false) != Need::Low;
        Conditions { table_bytes, room, is_idle, is_space_short, owed: state.owed }
    }

    fn need(&self, space: Space, is_idle: bool) -> Need {
        let lacks = |tables: u64| space.lacks(tables * self.options.table_bytes.0);
        if lacks(URGENT_TABLES) {
            Need::Urgent
        } else if is_idle || lacks(SHORT_TABLES) {
            Need::Usual
        } else {
            Need::Low
        }
    }

    fn has_old_views(&self) -> bool {
        file_bytes(&lock(&self.unlisted)) > 2 * self.options.table_bytes.0
    }

    /// Returns whether it has found a table to clean.
    fn free_garbage(&self, state: &mut State, need: Need, rows: u64) -> Result<bool, Stop> {
        let (tables, table_bytes) = (self.tables(), self.options.table_bytes.0);
        let mut room = self.space().usable;
        if self.garbage_would_admit_puts() {
            room += lock(&self.reserve).bytes;
        }
        // A table that a view keeps would take its space twice.
        let has_old_views = self.has_old_views();
        let is_allowed = |table: &Arc<Table>| {
            garbage::remaining_bytes(table) <= room
                && !(has_old_views && Arc::strong_count(table) > 1)
        };
        let choose = || garbage::choose(&tables, need, table_bytes, is_allowed);
        let count = match need {
            Need::Low => SAMPLED_TABLES_MIN,
            _ if choose().is_some() => SAMPLED_TABLES_USUAL,
            _ => SAMPLED_TABLES_MAX,
        };
        self.renew_estimates(count, state, need, rows)?;
        choose().map_or(Ok(false), |(run, table)| self.clean(run, &table, need).map(|()| true))
    }

    fn renew_estimates(
        &self,
        count: usize,
        state: &mut State,
        need: Need,
        rows: u64,
    ) -> Result<(), Stop> {
        let tables = self.tables();
        let mut outdated = garbage::outdated(&tables, need, rows);
        state.searches += 1;
        let first = Rng::new(state.searches).below(outdated.len() as u64 + 1);
        outdated.rotate_left(first as usize);
        for (run, table) in outdated.into_iter().take(count) {
            if self.merges.must_end() {
                return Err(Stop::Interrupted);
            }
            garbage::estimate(table, run, &tables, rows)?;
        }
        Ok(())
    }

    /// A table that becomes small takes its small neighbors along.
    fn clean(&self, run: usize, table: &Arc<Table>, need: Need) -> Result<(), Stop> {
        let (tables, remaining) = (self.tables(), garbage::remaining_bytes(table));
        let joins = need != Need::Urgent && remaining < self.options.table_bytes.0 / 2;
        let small_bytes = tables.totals.sizes(&self.options).table_bytes / choice::SMALL_PART;
        let old = choice::with_neighbors(
            &tables.runs[run],
            table.first_key(),
            table.last_key(),
            if joins { small_bytes } else { 0 },
        );
        rewrite::clean(self, run, old.to_vec())
    }

    /// Frees places in the list while other merges fail, for lack of space or at a damaged table.
    fn merge_newest(&self) -> Result<(), StoreError> {
        let state = self.merges.interrupt();
        let space = self.space();
        let room = space
            .free
            .saturating_sub(space.floor())
            .min(URGENT_TABLES * self.options.table_bytes.0);
        let chosen =
            choice::merge_newest(&self.tables().runs, self.conditions(room, false, &state));
        let result = chosen.map(|merge| rewrite::merge(self, merge, space.floor()));
        self.delete_unused();
        if let Some(Err(Stop::Failed(error))) = result { Err(error) } else { Ok(()) }
    }

    fn count_backlog(&self) {
        let tables = self.tables();
        let table_bytes = tables.totals.sizes(&self.options).table_bytes;
        self.merges.reserved_bytes.store(lock(&self.reserve).bytes, Relaxed);
        self.merges.backlog_bytes.store(choice::backlog_bytes(&tables.runs, table_bytes), Relaxed);
        self.merges
            .garbage_bytes
            .store(tables.iter().map(|table| table.findings.garbage_bytes()).sum(), Relaxed);
    }
}
