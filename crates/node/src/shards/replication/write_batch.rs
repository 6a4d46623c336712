//! On a busy node, new writes wait for the previous batch, so that more of them share a sync and a
//! message (decision 24).
//!
//! They wait until that batch is applied, the log must sync another leader's entries anyway, or the
//! next tick comes.

use crate::shards::Shards;
use crate::turn::Context;
use flotilla_types::{GroupId, LogIndex};

/// Waiting for a larger batch would save little, and leave the disk idle.
const BYTES_MAX: usize = 64 << 10;

/// The writes that this node proposes in one turn.
#[derive(Debug, Default)]
pub(crate) struct WriteBatch {
    writes: usize,
    bytes: usize,
    last: Option<(GroupId, LogIndex)>,
}

impl WriteBatch {
    pub(crate) fn add(&mut self, entry: (GroupId, LogIndex), writes: usize, bytes: usize) {
        *self = WriteBatch {
            writes: self.writes + writes,
            bytes: self.bytes + bytes,
            last: Some(entry),
        };
    }
}

impl Shards {
    pub(in crate::shards) fn end_write_batch(&mut self, cx: &Context) {
        let WriteBatch { writes, bytes, last } = std::mem::take(&mut self.write_batch);
        let is_busy = !self.fast_followers.preferred().is_empty();
        if is_busy && writes >= cx.config.busy_writes_per_batch && bytes <= BYTES_MAX {
            self.awaited_entry = last;
        }
    }

    pub(in crate::shards) fn release_writes(&mut self) {
        self.awaited_entry = None;
        self.dirty.append(&mut self.waiting);
    }
}
