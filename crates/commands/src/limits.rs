//! The limits of one call.

use crate::Stop;
use crate::error_kind::WHICH_IS_THE_LIMIT;
use flotilla_types::VALUE_BYTES_DEFAULT_MAX;
use std::time::Duration;

/// The memory of a key from its first use until the commit, besides its name and its value.
pub(crate) const KEY_BYTES: usize = 512;
/// A commit and a reply must each fit into one message between nodes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A call that exceeds one of them is refused, and changes nothing.
#[derive(Clone, Copy, Debug)]
pub struct CallLimits {
    pub value_bytes_max: usize,
    /// The size at which a page of a collection is split.
    pub page_bytes: usize,
    /// The most items of a collection in one row.
    pub small_items_max: usize,
    /// The range removals of a call free this many items at once. Further ones are freed later.
    pub freed_items_max: u64,
    /// Everything that a running call keeps: its keys, the rows that it has read or changed, the
    /// items of its current command, its replies, and the memory of its script.
    pub memory_bytes_max: usize,
    /// The bytes that its commit adds to the Raft log.
    pub new_bytes_max: usize,

    pub reply_bytes_max: usize,

    /// CPU time.
    pub time_max: Duration,
}

impl Default for CallLimits {
    fn default() -> CallLimits {
        CallLimits::within(usize::MAX, VALUE_BYTES_DEFAULT_MAX)
    }
}

impl CallLimits {
    /// The memory of a written row until it is applied, besides its key and value: its copies in
    /// the executor, the coordinator and the shard, its lock, and its result.
    pub const OPERATION_BYTES: usize = 1_400;

    /// The rows that a call with this much memory may write. Its commit lasts only for a moment,
    /// and may take more than twice as much.
    pub fn operations_within(memory_bytes: usize) -> usize {
        (memory_bytes / 4 / CallLimits::OPERATION_BYTES * 9).max(1_000)
    }

    /// The limits of a node with this memory budget. One value of the largest size always fits.
    pub fn within(memory_bytes: usize, value_bytes_max: usize) -> CallLimits {
        let largest_row = value_bytes_max + (1 << 20);
        let for_values = |ceiling: usize| ceiling.min(memory_bytes / 16).max(largest_row);
        CallLimits {
            value_bytes_max,
            page_bytes: 2 << 10,
            small_items_max: 128,
            freed_items_max: 512,
            memory_bytes_max: (memory_bytes / 4).min(512 << 20).max(3 * largest_row),
            new_bytes_max: for_values(MESSAGE_BYTES_MAX),
            reply_bytes_max: for_values(MESSAGE_BYTES_MAX),
            time_max: Duration::from_secs(5),
        }
    }

    /// About how many short keys one call can use, if they are absent or have small values.
    pub fn keys_max(&self) -> usize {
        self.memory_bytes_max / (KEY_BYTES + 128)
    }

    pub(crate) fn operations_text(&self) -> String {
        format!(
            "the call needs more than {} writes, {WHICH_IS_THE_LIMIT} with this --memory-bytes (a \
             message counts twice, and a key with keyspace events or NOLOOP three times): split \
             it into smaller ones, or raise that setting",
            CallLimits::operations_within(self.memory_bytes_max)
        )
    }

    /// The error message for [`CallLimits::memory_bytes_max`].
    pub fn memory_text(&self) -> String {
        format!(
            "the call needs more than {} bytes of memory for its keys, items and script, \
             {WHICH_IS_THE_LIMIT} with this --memory-bytes: split it into smaller ones, or raise \
             that setting",
            self.memory_bytes_max
        )
    }
}

pub(crate) fn check_bytes(verb: &str, bytes: usize, limit: usize) -> Result<(), Stop> {
    if bytes <= limit { Ok(()) } else { Err(Stop::Limit(limit_text(verb, limit))) }
}

/// The error message for a limit on bytes. `verb` says how the call uses them.
pub fn limit_text(verb: &str, limit: usize) -> String {
    format!(
        "the call {verb} more than {limit} bytes, {WHICH_IS_THE_LIMIT} with this --memory-bytes: \
         split it into smaller ones"
    )
}
