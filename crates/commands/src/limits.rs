//! The limits of one call.

use crate::Stop;
use crate::error_kind::WHICH_IS_THE_LIMIT;
use flotilla_types::{Transaction, VALUE_BYTES_DEFAULT_MAX};
use std::time::Duration;

/// A call that exceeds one of them is refused, and changes nothing.
#[derive(Clone, Copy, Debug)]
pub struct CallLimits {
    pub value_bytes_max: usize,
    /// The size at which a page of a collection is split.
    pub page_bytes: usize,
    /// The most items of a collection in one row.
    pub small_items_max: usize,
    /// The keys that a call uses, and the pages and messages that it writes.
    pub rows_max: usize,
    /// The bytes that its commit adds to the Raft log.
    pub new_bytes_max: usize,
    /// The whole size of the values that it changes.
    pub rewritten_bytes_max: usize,
    /// The values of the keys that it reads, and the rows that it fetches from other nodes.
    pub read_bytes_max: usize,
    pub reply_bytes_max: usize,
    /// The memory of a running script.
    pub script_bytes_max: usize,
    /// CPU time.
    pub time_max: Duration,
}

impl Default for CallLimits {
    fn default() -> CallLimits {
        CallLimits::within(usize::MAX, VALUE_BYTES_DEFAULT_MAX)
    }
}

impl CallLimits {
    /// The limits of a node with this memory budget. One value of the largest size always fits.
    pub fn within(memory_bytes: usize, value_bytes_max: usize) -> CallLimits {
        let share = |ceiling: usize| ceiling.min(memory_bytes / 16);
        let for_values = |ceiling| share(ceiling).max(value_bytes_max + (1 << 20));
        CallLimits {
            value_bytes_max,
            page_bytes: 2 << 10,
            small_items_max: 128,
            rows_max: 32_768,
            new_bytes_max: for_values(Transaction::data_bytes_max(value_bytes_max)),
            rewritten_bytes_max: for_values(128 << 20),
            read_bytes_max: for_values(128 << 20),
            reply_bytes_max: for_values(64 << 20),
            script_bytes_max: share(64 << 20),
            time_max: Duration::from_secs(5),
        }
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
