//! The condition of this node's disk, as the log and the store report it.

use crate::shards::databases::room::free_bytes_for;
use crate::turn::effect::Notice;
use crate::turn::{Context, Turn};

#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Space is low: writes that need more of it are refused.
    is_low: bool,
    /// The remaining space is kept for deletes: removals of items are refused too.
    is_reserve_spent: bool,
    /// The log waits for space: all writes are refused.
    is_log_full: bool,
    /// A table of the store cannot be compacted.
    has_damaged_table: bool,
    free_bytes: Option<u64>,
}

impl Disk {
    pub(crate) fn handle_log_full(&mut self, turn: &mut Turn) {
        self.is_log_full = true;
        turn.notify(Notice::error(
            "the disk is full: free some space, because writes wait until then",
        ));
    }

    pub(crate) fn handle_room(&mut self, is_low: bool, turn: &mut Turn) {
        self.is_low = is_low;
        let notice = if is_low {
            Notice::error(
                "the disk is almost full: puts and increments are refused with status 507 until \
                 there is space; deletes still work",
            )
        } else {
            Notice::info("the disk has space again: puts are accepted")
        };
        turn.notify(notice);
    }

    pub(crate) fn handle_reserve(&mut self, is_spent: bool) {
        self.is_reserve_spent = is_spent;
    }

    pub(crate) fn note_free_bytes(&mut self, bytes: Option<u64>) {
        self.free_bytes = bytes;
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.free_bytes
    }

    /// The limit for the entries that the log keeps after their checkpoint.
    pub(crate) fn kept_bytes_max(&self, cx: &Context) -> usize {
        // The files of the log can take six times the size of the entries.
        let room = if self.is_full() { 0 } else { self.free_bytes.unwrap_or(u64::MAX) / 6 };
        let share = cx.config.memory.retained_bytes as u64;
        let limit = cx.config.kept_log_bytes_max.max(self.spare_bytes(cx));
        room.clamp(share / 4, limit.max(share)) as usize
    }

    /// The space that neither writes nor caches need, as far as the log may grow into it.
    fn spare_bytes(&self, cx: &Context) -> u64 {
        if !cx.config.may_log_grow {
            return 0;
        }
        let caches = cx.control.databases.limits.values().filter(|limit| limit.is_cache);
        let cache_bytes = caches.fold(0, |sum, limit| limit.bytes_max.saturating_add(sum));
        let spare = self.free_bytes.unwrap_or(0).saturating_sub(free_bytes_for(cache_bytes));
        // A start with a damaged store reads all entries into memory, beside its recent rows.
        spare.min(cx.config.memory.total_bytes as u64 / 4 * 3)
    }

    pub(crate) fn note_log_synced(&mut self) {
        self.is_log_full = false;
    }

    pub(crate) fn note_damaged_table(&mut self) {
        self.has_damaged_table = true;
    }

    /// Whether it has no space for puts.
    pub(crate) fn is_full(&self) -> bool {
        self.is_log_full || self.is_low
    }

    pub(crate) fn is_low(&self) -> bool {
        self.is_low
    }

    pub(crate) fn is_reserve_spent(&self) -> bool {
        self.is_reserve_spent
    }

    pub(crate) fn is_log_full(&self) -> bool {
        self.is_log_full
    }

    pub(crate) fn has_damaged_table(&self) -> bool {
        self.has_damaged_table
    }
}
