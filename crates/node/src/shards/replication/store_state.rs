//! What the node knows of its store: the disk, the checkpoints, and an unfinished sweep.

use super::checkpoints::Checkpoints;
use super::disk::Disk;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_types::Instant;

/// The parts that add rows or entries borrow it, to learn whether the store can take them.
#[derive(Debug)]
pub(crate) struct StoreState {
    pub(in crate::shards) disk: Disk,
    pub(in crate::shards) checkpoints: Checkpoints,
    is_sweep_due: bool,
}

impl StoreState {
    pub(crate) fn new(now: Instant) -> StoreState {
        StoreState {
            disk: Disk::default(),
            checkpoints: Checkpoints::new(now),
            is_sweep_due: false,
        }
    }

    /// Without compactions, checkpoints fail in the end. The log then keeps all entries, also in
    /// memory.
    #[inline]
    pub(crate) fn is_stuck(&self, cx: &Context) -> bool {
        self.disk.has_damaged_table() && self.checkpoints.is_overdue(cx.now.instant)
    }

    pub(crate) fn note_unfinished_sweep(&mut self) {
        self.is_sweep_due = true;
        self.checkpoints.note_swept();
    }

    pub(crate) fn is_sweep_due(&self) -> bool {
        self.is_sweep_due
    }

    pub(crate) fn continue_sweep(&mut self, turn: &mut Turn) {
        self.is_sweep_due = false;
        turn.effects.store.push(StoreJob::Sweep);
    }
}
