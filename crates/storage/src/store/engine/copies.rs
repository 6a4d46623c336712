//! Adds and removes the rows of a replica as whole tables.

use super::merge::{Claim, Extent, LEVELS, file_bytes, overlapping};
use super::output::Output;
use super::table::{ListedTable, Run, Table};
use super::tables::{Change, Tables};
use super::{Engine, lock, store_error};
use crate::store::layout::prefix_end;
use crate::store::{StoreError, WriteBatch};
use lsm_tree::mvcc_stream::MvccStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// Less than this part of a table is not worth a change of the list.
const DROPPED_PART_MIN: u64 = 8;

/// Rows with rising keys that a thread writes into tables. Nothing sees them before
/// [`StateStore::finish_load`](crate::store::StateStore::finish_load). Dropping it deletes them.
pub struct Load {
    engine: Arc<Engine>,
    batches: Option<SyncSender<WriteBatch>>,
    thread: Option<JoinHandle<Result<Run, StoreError>>>,
}

impl Load {
    /// `None` if the system has no further thread.
    pub(super) fn begin(engine: Arc<Engine>) -> Option<Load> {
        let (batches, received) = sync_channel::<WriteBatch>(0);
        let shared = Arc::clone(&engine);
        let write = move || {
            let mut output = Output::new(&shared, shared.space().floor_of_copy());
            // A node with a low disk takes only copies that replace one of its replicas.
            output.frees_space = true;
            received
                .iter()
                .flat_map(|batch| batch.writes())
                .try_for_each(|row| output.add_new(row))?;
            output.take()
        };
        let thread = std::thread::Builder::new().name("load".to_owned()).spawn(write).ok()?;
        Some(Load { engine, batches: Some(batches), thread: Some(thread) })
    }

    /// Waits for the previous batch. After an error, the load must be dropped.
    pub fn add(&mut self, batch: WriteBatch) -> Result<(), StoreError> {
        let sent = self.batches.as_ref().expect("it has not failed").send(batch);
        sent.map_err(|_| self.join().err().expect("only an error ends the thread early"))
    }

    fn join(&mut self) -> Result<Run, StoreError> {
        self.batches = None;
        self.thread.take().expect("it has not failed").join().expect("the thread does not panic")
    }

    pub(in crate::store) fn finish(mut self) -> Result<(), StoreError> {
        let run = self.join()?;
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(()) };
        let (from, to) = (first.first_key().to_vec(), [last.last_key(), &[0]].concat());
        let engine = &*self.engine;
        let mut last_number = lock(&engine.last_number);
        let claim = lock(&engine.merges.claim);
        engine.change_range(&from, &to, || match engine.make_place(&from, &to, &claim) {
            Ok(Some(mut change)) => {
                change.added.extend(run);
                engine.change(change)
            }
            // Like a checkpoint, the rows then replace older ones.
            Ok(None) | Err(StoreError::Damaged(_) | StoreError::DiskFull(_)) => {
                drop(claim);
                engine.wait_for_place(&last_number)?;
                *last_number += 1;
                let renumber = |table: Arc<Table>| {
                    let new = engine
                        .folder
                        .open(ListedTable { number_base: *last_number, ..table.listed })?;
                    // Only one of the two may delete the file.
                    table.keep_file();
                    new.delete_on_drop();
                    Ok(new)
                };
                engine.add_run(run.into_iter().map(renumber).collect::<Result<_, StoreError>>()?)
            }
            Err(error) => Err(error),
        })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if self.thread.is_some() {
            let _ = self.join();
        }
    }
}

impl std::fmt::Debug for Load {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Load")
    }
}

impl Engine {
    /// The change after which no table of one level spans these keys: the last level, unless the
    /// running step works there. `None` if any table has a row or a tombstone among them.
    fn make_place(
        &self,
        from: &[u8],
        to: &[u8],
        claim: &Claim,
    ) -> Result<Option<Change>, StoreError> {
        let tables = self.tables();
        if tables.rows(from, to).next().transpose()?.is_some() {
            return Ok(None);
        }
        let spanning = |level: usize| overlapping(&tables.runs[level], from, from);
        let is_free = |level: &usize| {
            let is_claimed = |table: &Arc<Table>| claim.has_table(*level, table);
            !claim.covers(*level, from, to) && !spanning(*level).iter().any(is_claimed)
        };
        let level = (0..LEVELS).find(is_free).expect("a step works in at most two levels");
        let removed = spanning(level).to_vec();
        let mut output = Output::new(self, self.space().floor());
        let mut is_before = true;
        for row in MvccStream::new(removed.iter().flat_map(|table| table.iter())) {
            let row = row.map_err(|error| store_error("dividing a table", error))?;
            if *row.key.user_key > *from && std::mem::take(&mut is_before) {
                output.end_table()?;
            }
            output.add(row)?;
        }
        Ok(Some(Change { removed, added: output.take()?, run: Some(level), keeps_rows: false }))
    }

    pub(super) fn has_tables_within(&self, prefix: &[u8]) -> bool {
        self.is_worth_dropping(prefix, &lock(&self.merges.claim))
    }

    pub(super) fn ask_merge_for_tables(&self, prefix: &[u8]) -> bool {
        let claim = lock(&self.merges.claim);
        let is_kept = !claim.is_empty() && self.is_worth_dropping(prefix, &Claim::default());
        self.merges.is_drop_waiting.fetch_or(is_kept, Relaxed);
        is_kept
    }

    fn is_worth_dropping(&self, prefix: &[u8], claim: &Claim) -> bool {
        file_bytes(&droppable(&self.tables(), prefix, claim))
            > self.options.table_bytes.0 / DROPPED_PART_MIN
    }

    pub(super) fn drop_tables_within(&self, prefix: &[u8]) -> Result<(), StoreError> {
        let claim = lock(&self.merges.claim);
        self.merges.is_drop_waiting.store(false, Relaxed);
        self.merges.dropped.notify_all();
        let removed = droppable(&self.tables(), prefix, &claim);
        let change = Change { removed, added: Vec::new(), run: None, keeps_rows: false };
        self.change_range(prefix, &prefix_end(prefix), || self.change(change))
    }
}

/// The tables that have only keys with this prefix, and hide no row of a table that stays. Those of
/// the running step stay.
fn droppable(tables: &Tables, prefix: &[u8], claim: &Claim) -> Vec<Arc<Table>> {
    let end = prefix_end(prefix);
    let mut dropped = Vec::new();
    let mut kept: Vec<Run> = Vec::with_capacity(LEVELS);
    for (at, run) in tables.runs.iter().enumerate() {
        let (inside, others) = overlapping(run, prefix, &end).iter().cloned().partition(|table| {
            let (first, last) = (table.first_key(), table.last_key());
            first.starts_with(prefix)
                && last.starts_with(prefix)
                && !claim.has_table(at, table)
                && kept.iter().all(|older| overlapping(older, first, last).is_empty())
        });
        kept.push(others);
        dropped.extend(inside);
    }
    dropped
}
