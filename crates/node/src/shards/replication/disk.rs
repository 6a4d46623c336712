//! The condition of this node's disk, as the log and the store report it.

use crate::shards::Shards;
use crate::turn::Turn;
use crate::turn::effect::Notice;

#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Space is low: writes that need more of it are refused.
    pub(crate) is_low: bool,
    /// The remaining space is kept for deletes: removals of items are refused too.
    pub(crate) is_reserve_spent: bool,
    /// The log waits for space: all writes are refused.
    pub(crate) is_log_full: bool,
    /// A table of the store cannot be compacted.
    pub(crate) has_damaged_table: bool,
}

impl Shards {
    pub(crate) fn handle_log_disk_full(&mut self, turn: &mut Turn) {
        self.disk.is_log_full = true;
        turn.notify(Notice::error(
            "the disk is full: free some space, because writes wait until then",
        ));
    }

    pub(crate) fn handle_disk_room(&mut self, is_low: bool, turn: &mut Turn) {
        self.disk.is_low = is_low;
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

    pub(crate) fn handle_disk_reserve(&mut self, is_spent: bool) {
        self.disk.is_reserve_spent = is_spent;
    }
}
