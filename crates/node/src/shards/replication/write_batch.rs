//! On a busy node, new writes wait for the previous batch, so that more of them share a sync and a
//! message (decision 24).
//!
//! They wait until that batch is applied, the log must sync another leader's entries anyway, or the
//! next tick comes.
//!
//! While the disk is the limit, no write waits. The syncs of its followers would only start later.

use crate::shards::group_set::GroupSet;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::fast_followers::FastFollowers;
use crate::shards::replication::log_queue::LogQueue;
use crate::turn::Context;
use flotilla_state_machine::MutationBatch;
use flotilla_types::{GroupId, LogIndex};

/// Waiting for a larger batch would save little, and leave the disk idle.
const BYTES_MAX: usize = 64 << 10;

/// The writes that this node proposes in one turn, and those that wait for the next batch.
#[derive(Default)]
pub(crate) struct WriteBatch {
    writes: usize,
    bytes: usize,
    is_disk_limit: bool,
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

    pub(crate) fn set_disk_is_limit(&mut self, is_limit: bool) {
        self.is_disk_limit = is_limit;
    }

    pub(crate) fn holds_writes(&self, log: &LogQueue) -> bool {
        !self.is_disk_limit && (log.has_unsynced_proposals() || self.is_awaited())
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited_entry.is_some()
    }

    /// Whether the awaited batch is complete when the group has applied this index.
    pub(crate) fn ends_by(&self, group: GroupId, applied: LogIndex) -> bool {
        self.awaited_entry.is_some_and(|(awaited, index)| awaited == group && index <= applied)
    }

    /// The writes of the group wait for [`WriteBatch::release`].
    pub(crate) fn defer(&mut self, group: GroupId) {
        self.waiting.insert(group);
    }

    pub(crate) fn end(&mut self, fast_followers: &FastFollowers, cx: &Context) {
        let writes = std::mem::take(&mut self.writes);
        let bytes = std::mem::take(&mut self.bytes);
        let last = self.last.take();
        let is_busy = !self.is_disk_limit && !fast_followers.preferred().is_empty();
        if is_busy && writes >= cx.config.busy_writes_per_batch && bytes <= BYTES_MAX {
            self.awaited_entry = last;
        }
    }

    pub(crate) fn release(&mut self, replicas: &mut Replicas) {
        self.awaited_entry = None;
        replicas.mark_all_dirty(&mut self.waiting);
    }
}
