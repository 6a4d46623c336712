//! Sees each row of a compaction, and pauses the compaction or ends it early if necessary.

use super::pacing::Pacing;
use super::progress::Progress;
use super::writeback::Writeback;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// A compaction ends if less space is free. On a small file system, it is a part of it.
const FREE_BYTES_MIN: u64 = 64 << 20;
const FREE_PART_MIN: u64 = 32;

/// Shared with the compaction in progress.
#[derive(Debug, Default)]
pub(super) struct Compactions {
    is_stopped: AtomicBool,
    /// Compactions must release the tree, so that its settings can change.
    is_yielding: AtomicBool,
    pub(super) progress: Progress,
    pub(super) pacing: Pacing,
    /// Set when the tree is open.
    pub(super) writeback: OnceLock<Writeback>,
}

/// Creates a [`CompactionWatch`] for each compaction.
pub(super) struct CompactionWatches(pub(super) Arc<Compactions>);

struct CompactionWatch {
    compactions: Arc<Compactions>,
    writeback: Writeback,
    /// The rows since the last call of the pacer.
    part_bytes: u64,
}

impl Compactions {
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed)
    }

    fn must_end(&self) -> bool {
        self.is_stopped() || self.is_yielding.load(Relaxed)
    }

    /// Blocks until the compaction may continue or must end.
    pub(super) fn wait_for_pacer(&self) {
        let disk = self.writeback.get().expect("only an open tree compacts").disk();
        let free_bytes = || disk.space().map_or(u64::MAX, |(free, _)| free);
        while !self.must_end() && self.pacing.pause(free_bytes()) {}
    }

    pub(super) fn set_yielding(&self, is_yielding: bool) {
        self.is_yielding.store(is_yielding, Relaxed);
    }
}

impl Factory for CompactionWatches {
    fn name(&self) -> &str {
        "merge-watch"
    }

    fn make_filter(&self, _context: &Context) -> Box<dyn CompactionFilter> {
        let writeback = self.0.writeback.get().expect("only an open tree compacts").clone();
        Box::new(CompactionWatch { compactions: Arc::clone(&self.0), writeback, part_bytes: 0 })
    }
}

impl CompactionFilter for CompactionWatch {
    fn filter_item(
        &mut self,
        item: ItemAccessor<'_>,
        _context: &Context,
    ) -> lsm_tree::Result<Verdict> {
        if self.compactions.must_end() {
            return Err(io::Error::from(ErrorKind::Interrupted).into());
        }
        let bytes = item.key().len() + item.value()?.len();
        self.part_bytes += bytes as u64;
        if !self.writeback.add(bytes) {
            return Ok(Verdict::Keep);
        }
        self.compactions.pacing.note_written(std::mem::take(&mut self.part_bytes));
        self.compactions.wait_for_pacer();
        if let Some((free, total)) = self.writeback.disk().space()
            && free < FREE_BYTES_MIN.min(total / FREE_PART_MIN)
        {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }
        Ok(Verdict::Keep)
    }
}
