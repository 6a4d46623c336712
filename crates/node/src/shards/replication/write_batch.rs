//! On a busy node, new writes wait for the previous batch, so that more of them share a sync and a
//! message (decision 24).
//!
//! They wait until that batch is applied, the log must sync another leader's entries anyway, or the
//! next tick comes.

use crate::shards::Shards;
use crate::shards::group_set::GroupSet;
use crate::state_machine::MutationBatch;
use crate::turn::Context;
use flotilla_types::{GroupId, LogIndex};

/// Waiting for a larger batch would save little, and leave the disk idle.
const BYTES_MAX: usize = 64 << 10;

/// The writes that this node proposes in one turn, and those that wait for the next batch.
#[derive(Default)]
pub(crate) struct WriteBatch {
    writes: usize,
    bytes: usize,
    last: Option<(GroupId, LogIndex)>,
    /// The end of the previous batch, if new writes wait for it.
    awaited_entry: Option<(GroupId, LogIndex)>,
    /// Groups whose writes wait for that entry, or for a sync of the log.
    waiting: GroupSet,
    /// The entry that is being built. Kept for its memory.
    pub(crate) mutations: MutationBatch,
    /// The id after that of the last group that proposed.
    pub(crate) next_group: u32,
}

impl WriteBatch {
    pub(crate) fn add(&mut self, group: GroupId, index: LogIndex, writes: usize, bytes: usize) {
        self.writes += writes;
        self.bytes += bytes;
        self.next_group = group.0 + 1;
        self.last = Some((group, index));
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited_entry.is_some()
    }

    /// Whether the awaited batch is complete when the group has applied this index.
    pub(crate) fn ends_by(&self, group: GroupId, applied: LogIndex) -> bool {
        self.awaited_entry.is_some_and(|(awaited, index)| awaited == group && index <= applied)
    }

    /// The writes of the group wait for [`Shards::release_writes`].
    pub(crate) fn defer(&mut self, group: GroupId) {
        self.waiting.insert(group);
    }
}

impl Shards {
    pub(in crate::shards) fn end_write_batch(&mut self, cx: &Context) {
        let batch = &mut self.write_batch;
        let writes = std::mem::take(&mut batch.writes);
        let bytes = std::mem::take(&mut batch.bytes);
        let last = batch.last.take();
        let is_busy = !self.fast_followers.preferred().is_empty();
        if is_busy && writes >= cx.config.busy_writes_per_batch && bytes <= BYTES_MAX {
            batch.awaited_entry = last;
        }
    }

    pub(in crate::shards) fn release_writes(&mut self) {
        self.write_batch.awaited_entry = None;
        self.replicas.mark_all_dirty(&mut self.write_batch.waiting);
    }
}
