//! Sees each row of a compaction, and ends the compaction early if necessary.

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
    /// Set when the tree is open.
    pub(super) writeback: OnceLock<Writeback>,
}

/// Creates a [`CompactionWatch`] for each compaction.
pub(super) struct CompactionWatches(pub(super) Arc<Compactions>);

struct CompactionWatch {
    compactions: Arc<Compactions>,
    writeback: Writeback,
}

impl Compactions {
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed)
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
        Box::new(CompactionWatch { compactions: Arc::clone(&self.0), writeback })
    }
}

impl CompactionFilter for CompactionWatch {
    fn filter_item(
        &mut self,
        item: ItemAccessor<'_>,
        _context: &Context,
    ) -> lsm_tree::Result<Verdict> {
        if self.compactions.is_stopped() || self.compactions.is_yielding.load(Relaxed) {
            return Err(io::Error::from(ErrorKind::Interrupted).into());
        }
        let bytes = item.key().len() + item.value()?.len();
        if self.writeback.add(bytes)
            && let Some((free, total)) = self.writeback.disk().space()
            && free < FREE_BYTES_MIN.min(total / FREE_PART_MIN)
        {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }
        Ok(Verdict::Keep)
    }
}
