//! Finds the next changes of a shard's indexes: for marked keys, backfills, merges and drops.
//!
//! It reads one view, which must hide no key. A key that is written after the view has a later
//! mark, so no update needs to check its keys.

use super::IndexRows;
use super::changed_rows::ChangedRows;
use super::manifest::{Manifest, encode};
use super::merge::Merge;
use super::policy::{self, Activity};
use super::updater::Updater;
use crate::entry::{Shape, TERM_RULES};
use crate::meter::{Meter, ROW_COST};
use crate::segment::Segment;
use crate::stop::Stop;
use crate::{Listing, Rows, Unreadable};
use flotilla_types::Space;
use flotilla_types::index::{IndexPart, IndexProgress, IndexStage, IndexUpdate};
use std::ops::{ControlFlow, Range};

/// The work of a step for keys. It also bounds the memory of their entries.
const KEY_WORK: usize = 2 << 20;
/// Backfills may exceed that by this much, so that busy writers do not keep them from ending.
const BACKFILL_WORK: usize = KEY_WORK / 2;
/// About a megabyte of output, which is more than the keys of a step cause.
const MERGE_WORK: usize = 3 << 20;
const SWEEP_WORK: usize = 2 << 20;
/// The work for an index with changes, which keeps a step of many indexes short.
const INDEX_COST: usize = 16 << 10;
/// Marks and listed keys cost more when they are indexed than when they are read.
const MARK_BYTES_MAX: usize = KEY_WORK / 16;
const LISTED_BYTES_MAX: usize = KEY_WORK / 4;

/// What the indexer may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Work {
    #[default]
    All,
    /// It stops at a hash that lacks pages, because a migration may still bring them.
    AwaitPages,
    /// For a low disk or a full quota.
    OnlyRemovals,
}

/// All indexes of a step share them.
struct Meters {
    keys: Meter,
    backfills: Meter,
    merges: Meter,
    sweeps: Meter,
}

struct Indexer<'a> {
    index: IndexRows<'a>,
    work: Work,
    meters: &'a Meters,
    progress: IndexProgress,
    changes: ChangedRows<'a>,
}

/// The indexes that have waited longest come first. Empty if no progress is possible.
///
/// # Errors
/// If the rows cannot be read.
pub fn next_updates(
    rows: &dyn Rows,
    work_in: &dyn Fn(Space) -> Work,
) -> Result<Vec<IndexUpdate>, Unreadable> {
    let meter = |work| Meter::new(rows.scale().of(work));
    let meters = Meters {
        keys: meter(KEY_WORK),
        backfills: meter(BACKFILL_WORK),
        merges: meter(MERGE_WORK),
        sweeps: meter(SWEEP_WORK),
    };
    let indexes = rows.indexes();
    let mut waiting = Vec::from_iter(indexes.iter());
    waiting.sort_by_key(|(_, index)| index.state.serial);
    let mut updates = Vec::new();
    for (number, index) in waiting {
        if meters.keys.is_spent() {
            break;
        }
        let old = &index.state.progress;
        let own_rows = IndexRows { rows, number, index };
        let mut indexer = Indexer {
            index: own_rows,
            work: work_in(index.scope.database),
            meters: &meters,
            progress: old.clone(),
            changes: ChangedRows::new(own_rows),
        };
        let (progress, rows) = match indexer.run() {
            Ok(stays) => (stays.then_some(indexer.progress), indexer.changes.into_rows()),
            Err(Stop::Unreadable) => return Err(Unreadable),
            // The next review of the definitions adds the index again.
            Err(_) => {
                let stage = IndexStage::Dropped { from: Vec::new() };
                (Some(IndexProgress { stage, ..old.clone() }), Vec::new())
            }
        };
        if progress.as_ref() != Some(old) || !rows.is_empty() {
            meters.keys.spend(INDEX_COST);
            updates.push(IndexUpdate { number, serial: index.state.serial, progress, rows });
        }
    }
    Ok(updates)
}

impl Indexer<'_> {
    /// Returns whether the index stays.
    fn run(&mut self) -> Result<bool, Stop> {
        let index = self.index.index;
        if let IndexStage::Dropped { from } = &index.state.progress.stage {
            let rest = self.sweep(&from[..]..&[u8::MAX])?;
            self.progress.counts.bytes = self.changes.bytes();
            let Some(from) = rest else { return Ok(false) };
            self.progress.stage = IndexStage::Dropped { from };
            return Ok(true);
        }
        if index.scope.term_rules != TERM_RULES {
            return Ok(true);
        }
        let old_manifest = Manifest::read(&self.index, self.progress.counts)?;
        let mut manifest = old_manifest.clone();
        self.sweep_garbage(&mut manifest)?;
        self.merge(&mut manifest)?;
        if index.has_work() {
            self.update_keys(&mut manifest)?;
        }
        if manifest != old_manifest {
            manifest.drop_empty_segments();
            self.changes.set(Manifest::ROW.into(), Some(encode(&manifest)))?;
        }
        self.progress.counts.bytes = self.changes.bytes();
        self.progress.counts.stale_bytes = manifest.stale_bytes();
        Ok(true)
    }

    /// Deletes rows of the view. Returns the first one that remains.
    fn sweep(&mut self, names: Range<&[u8]>) -> Result<Option<Vec<u8>>, Stop> {
        let meter = &self.meters.sweeps;
        if meter.is_spent() {
            return Ok(Some(names.start.to_vec()));
        }
        let mut rest = None;
        self.index.scan(names, &mut |name, value| {
            if meter.is_spent() {
                rest = Some(name.to_vec());
                return ControlFlow::Break(());
            }
            meter.spend(ROW_COST + name.len() + value.len() / 8);
            self.changes.replace(name.to_vec(), Some(value), None);
            ControlFlow::Continue(())
        })?;
        Ok(rest)
    }

    fn sweep_garbage(&mut self, manifest: &mut Manifest) -> Result<(), Stop> {
        while let Some((number, bytes)) = manifest.garbage.last_mut() {
            let names = Segment::rows_of(*number);
            let bytes_before = self.changes.bytes();
            if self.sweep(&names.start[..]..&names.end[..])?.is_some() {
                *bytes = bytes.saturating_sub(bytes_before - self.changes.bytes());
                break;
            }
            manifest.garbage.pop();
        }
        Ok(())
    }

    fn merge(&mut self, manifest: &mut Manifest) -> Result<(), Stop> {
        let (rows, meter) = (self.index.rows, &self.meters.merges);
        let activity = match self.work {
            Work::OnlyRemovals => Activity::Full,
            _ if self.index.index.has_work() => Activity::Writing,
            _ => Activity::Idle,
        };
        while !meter.is_spent() {
            let merge = if manifest.merging.is_empty() {
                manifest.drop_empty_segments();
                let run = policy::choose(&manifest.segments, activity, rows.scale());
                let Some(run) = run else { break };
                Merge::begin(manifest, run, rows.scale())
            } else {
                Merge::read(&self.changes)?
            };
            merge.advance(manifest, &mut self.changes, meter, rows)?;
        }
        Ok(())
    }

    fn update_keys(&mut self, manifest: &mut Manifest) -> Result<(), Stop> {
        let schema = self.index.schema()?;
        let shape = Shape::whole(&schema);
        let Indexer { index, work, meters, progress, changes } = self;
        let mut updater = Updater::new(*index, &schema, &shape, manifest, changes, progress.counts);
        if *work == Work::OnlyRemovals {
            follow_removals(*index, &mut updater, progress, &meters.keys)?;
        } else {
            updater.awaits_pages = *work == Work::AwaitPages;
            follow_marks(*index, &mut updater, progress, &meters.keys)?;
            backfill(*index, &mut updater, progress, &meters.keys)?;
            if meters.keys.is_spent() {
                backfill(*index, &mut updater, progress, &meters.backfills)?;
            }
        }
        progress.counts = updater.finish(&meters.keys)?;
        Ok(())
    }
}

fn follow_marks(
    index: IndexRows,
    updater: &mut Updater,
    progress: &mut IndexProgress,
    meter: &Meter,
) -> Result<(), Stop> {
    for (mark, ends_row) in index.marks_after(progress.done.keys, MARK_BYTES_MAX)? {
        let key = index.key(&mark.name)?;
        if !updater.has(&key) {
            let is_updated = !meter.is_spent() && {
                let stored = index.find(&key)?;
                updater.update(key, stored, meter)?
            };
            if !is_updated {
                break;
            }
        }
        progress.done.add(&mark);
        if ends_row {
            updater.delete_marks(IndexPart::marks_row(progress.done.keys));
        }
    }
    Ok(())
}

/// The marks stay, because the other keys among them keep their old entries.
fn follow_removals(
    index: IndexRows,
    updater: &mut Updater,
    progress: &mut IndexProgress,
    meter: &Meter,
) -> Result<(), Stop> {
    let skipped = progress.done.keys.max(progress.removals_done);
    for (position, (mark, _)) in (skipped + 1..).zip(index.marks_after(skipped, MARK_BYTES_MAX)?) {
        let key = index.key(&mark.name)?;
        if !updater.has(&key) && index.find(&key)?.is_none() {
            updater.update(key, None, meter)?;
        }
        meter.spend(ROW_COST + mark.name.len() + mark.bytes as usize);
        progress.removals_done = position;
        if meter.is_spent() {
            break;
        }
    }
    Ok(())
}

fn backfill(
    index: IndexRows,
    updater: &mut Updater,
    progress: &mut IndexProgress,
    meter: &Meter,
) -> Result<(), Stop> {
    let IndexStage::Backfill { after, mut keys } = progress.stage.clone() else { return Ok(()) };
    if meter.is_spent() {
        return Ok(());
    }
    let schema = updater.schema();
    let ranges = schema.ranges_after(index.index.scope.database, after.as_ref());
    let bytes_max = index.rows.scale().of(LISTED_BYTES_MAX);
    let Listing { rows, stopped_at } = index.rows.list(&ranges, schema.value_type, bytes_max)?;
    for (key, stored) in rows {
        let is_updated = updater.has(&key)
            || !meter.is_spent() && updater.update(key.clone(), Some(stored), meter)?;
        if !is_updated {
            return Ok(());
        }
        keys += 1;
        progress.stage = IndexStage::Backfill { after: Some(key), keys };
    }
    progress.stage = match stopped_at {
        Some(last) => {
            meter.spend(bytes_max);
            IndexStage::Backfill { after: Some(last), keys }
        }
        None => IndexStage::Complete,
    };
    Ok(())
}
