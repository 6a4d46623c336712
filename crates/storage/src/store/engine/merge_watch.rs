//! Sees each row of a merge, and ends the merge early if necessary.

use super::progress::Progress;
use super::writeback::Writeback;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// A merge ends if less space is free. On a small file system, it is a part of it.
const FREE_BYTES_MIN: u64 = 64 << 20;
const FREE_PART_MIN: u64 = 32;

/// Shared with the merge in progress.
#[derive(Debug, Default)]
pub(super) struct Merges {
    is_stopped: AtomicBool,
    /// Merges must release the tree, so that its settings can change.
    is_yielding: AtomicBool,
    pub(super) progress: Progress,
    /// Set when the tree is open.
    pub(super) writeback: OnceLock<Writeback>,
}

/// Creates a [`MergeWatch`] for each merge.
pub(super) struct MergeWatches(pub(super) Arc<Merges>);

struct MergeWatch {
    merges: Arc<Merges>,
    writeback: Writeback,
}

impl Merges {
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

impl Factory for MergeWatches {
    fn name(&self) -> &str {
        "merge-watch"
    }

    fn make_filter(&self, _context: &Context) -> Box<dyn CompactionFilter> {
        let writeback = self.0.writeback.get().expect("only an open tree merges").clone();
        Box::new(MergeWatch { merges: Arc::clone(&self.0), writeback })
    }
}

impl CompactionFilter for MergeWatch {
    fn filter_item(
        &mut self,
        item: ItemAccessor<'_>,
        _context: &Context,
    ) -> lsm_tree::Result<Verdict> {
        if self.merges.is_stopped() || self.merges.is_yielding.load(Relaxed) {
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
