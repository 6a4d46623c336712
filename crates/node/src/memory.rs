//! Divides the memory of a node among its parts (docs/decisions/0037-memory-budget.md).
//!
//! Each part gets a fixed fraction of the budget, up to a size beyond which it gains nothing. The
//! caches get the remainder. Parts never borrow from each other, so the simulation can check them.
//!
//! Many nodes never run a script. So on a small node, the executor and subscribers take little from
//! the caches, and the rest of their shares from the reserve.
//!
//! A share can be smaller than one value. A queue therefore accepts an item of any size while it is
//! below its share, and exceeds the share by at most that item.
//!
//! `pools` declares the pools within the parts, and `limits` the limits of a single client.

mod limits;
mod pools;

pub use limits::CONNECTION_BYTES;
pub use pools::{Part, PoolLimit};

use flotilla_types::VALUE_BYTES_DEFAULT_MAX;

const MIB: usize = 1 << 20;
/// The smallest budget with which a node starts.
pub const BUDGET_BYTES_MIN: usize = 96 * MIB;
/// Until a checkpoint is durable, memory holds its entries and those of the next one.
const ENTRY_CHECKPOINTS: usize = 2;
/// The store has two layers of recent rows, each of up to one and a half checkpoints.
const ROW_CHECKPOINTS: usize = 3;

/// The budget, and the parts that an operator has set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySettings {
    pub total_bytes: usize,
    pub value_bytes_max: usize,
    /// Also sets the share of replies.
    pub request_bytes: Option<usize>,
    pub unapplied_bytes: Option<usize>,
    pub link_bytes: Option<usize>,
    pub history_bytes: Option<usize>,
    pub cache_bytes: Option<usize>,
}

/// The shares of the parts. Each is for the whole node, with all its replicas, peers and threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    pub total_bytes: usize,
    pub value_bytes_max: usize,
    /// A checkpoint is due when applied entries or recent rows reach this size.
    pub checkpoint_bytes: usize,
    /// Entries that are kept after their checkpoint, for followers that lag.
    pub retained_bytes: usize,
    /// Entries that wait for the apply thread.
    pub unapplied_bytes: usize,
    /// Entries that the log has not synced.
    pub unsynced_bytes: usize,
    /// Requests of other nodes that wait in the shards, and prepared transactions.
    pub waiting_bytes: usize,
    /// Recent changes, for watches, backups and migrations.
    pub history_bytes: usize,
    /// The results of requests with an idempotency key.
    pub idempotency_bytes: usize,
    /// The bodies of client requests in flight.
    pub request_bytes: usize,
    /// Replies, from the read in the store until the write to the socket.
    pub reply_bytes: usize,
    /// Messages to and from other nodes.
    pub link_bytes: usize,
    /// The buffers of client connections.
    pub connection_bytes: usize,
    /// One call on the second thread of the executor, and afterwards its commit. It is not taken
    /// from the caches, because it lasts only for seconds.
    pub large_call_bytes: usize,
    /// One call on the first thread. A larger one moves to the second.
    pub quick_call_bytes: usize,
    /// The keys and rows of calls between their runs. Their rows in the cache, and the pages that
    /// a call on the second thread waits for, may each use as much again.
    pub call_fetch_bytes: usize,
    /// Compiled scripts with their Lua states, on both threads of the executor.
    pub script_state_bytes: usize,
    /// Calls that wait in the executor.
    pub call_bytes: usize,
    /// Rows that the executor has committed or fetched.
    pub call_row_bytes: usize,
    /// Subscriptions, and the messages that their clients have not read.
    pub subscriber_bytes: usize,
    /// The caches of rows and blocks.
    pub cache_bytes: usize,
}

impl MemorySettings {
    pub fn new(total_bytes: usize) -> MemorySettings {
        MemorySettings {
            total_bytes,
            value_bytes_max: VALUE_BYTES_DEFAULT_MAX,
            request_bytes: None,
            unapplied_bytes: None,
            link_bytes: None,
            history_bytes: None,
            cache_bytes: None,
        }
    }

    /// Accepts any total, so that the simulation can reach the limits with little data.
    pub fn divide(&self) -> MemoryBudget {
        let total_bytes = self.total_bytes;
        let share = |divisor: usize, mib_max: usize| (total_bytes / divisor).min(mib_max * MIB);
        // With less, each large value would make watches and migrations start over.
        let history_bytes = share(10, 128).max(2 * self.value_bytes_max);
        let request_bytes = self.request_bytes.unwrap_or(share(20, 256));
        let large_call_bytes = share(4, 512).max(3 * (self.value_bytes_max + MIB));
        let mut budget = MemoryBudget {
            total_bytes,
            value_bytes_max: self.value_bytes_max,
            checkpoint_bytes: share(20, 64),
            retained_bytes: share(10, 256),
            unapplied_bytes: self.unapplied_bytes.unwrap_or(share(40, 64)),
            unsynced_bytes: share(40, 64),
            waiting_bytes: share(20, 64),
            history_bytes: self.history_bytes.unwrap_or(history_bytes),
            idempotency_bytes: share(32, 512),
            request_bytes,
            reply_bytes: request_bytes,
            link_bytes: self.link_bytes.unwrap_or(share(32, 256)),
            connection_bytes: share(16, 128),
            large_call_bytes,
            quick_call_bytes: share(40, 64),
            call_fetch_bytes: large_call_bytes / 2,
            script_state_bytes: share(64, 128),
            call_bytes: share(64, 64),
            call_row_bytes: share(320, 32),
            subscriber_bytes: share(64, 128),
            cache_bytes: 0,
        };
        let reserve = budget.reserve_bytes();
        let remainder = (total_bytes - reserve).saturating_sub(budget.assigned_bytes());
        let cache_bytes_min = total_bytes / 20;
        let spare = remainder.saturating_sub(cache_bytes_min);
        let for_executor = budget.executor_bytes().min(spare / 4);
        budget.cache_bytes = self.cache_bytes.unwrap_or(cache_bytes_min + spare - for_executor);
        budget
    }
}

impl MemoryBudget {
    /// The division of `total_bytes` with default settings.
    pub fn of(total_bytes: usize) -> MemoryBudget {
        MemorySettings::new(total_bytes).divide()
    }

    /// For the program, compactions and the allocator.
    pub fn reserve_bytes(&self) -> usize {
        self.total_bytes / 10
    }

    /// All Raft entries in memory.
    pub fn entry_bytes(&self) -> usize {
        let applied_bytes = ENTRY_CHECKPOINTS * self.checkpoint_bytes + self.retained_bytes;
        self.unapplied_bytes.saturating_add(self.unsynced_bytes + applied_bytes)
    }

    /// Both layers of recent rows.
    pub fn row_bytes(&self) -> usize {
        ROW_CHECKPOINTS * self.checkpoint_bytes
    }

    /// The size of a table. With larger tables, each small checkpoint would rewrite a large level.
    pub fn table_bytes(&self) -> usize {
        self.checkpoint_bytes.max(8 * MIB)
    }

    /// The shares of scripts, calls and subscribers: at most a tenth of the total.
    pub fn executor_bytes(&self) -> usize {
        let scripts = 2 * self.quick_call_bytes + self.script_state_bytes;
        scripts + self.call_bytes + self.call_row_bytes + self.subscriber_bytes
    }

    /// The sum of all other shares. Only an operator's settings can raise it above the total.
    pub fn assigned_bytes(&self) -> usize {
        let shares = [
            self.entry_bytes(),
            self.row_bytes(),
            self.waiting_bytes,
            self.history_bytes,
            self.idempotency_bytes,
            self.request_bytes,
            self.reply_bytes,
            self.link_bytes,
            self.connection_bytes,
            self.cache_bytes,
        ];
        shares.into_iter().fold(0, usize::saturating_add)
    }
}

/// For tests and tools: each queue has its largest share, and the caches are small.
impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemorySettings { cache_bytes: Some(128 * MIB), ..MemorySettings::new(16 << 30) }.divide()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_fit_into_any_budget() {
        for total in (BUDGET_BYTES_MIN..64 << 30).step_by(37 * MIB) {
            let budget = MemoryBudget::of(total);
            let usable = total - total / 10;
            let all = budget.assigned_bytes() + budget.executor_bytes();
            assert!((usable..=total).contains(&all), "{budget:?}");
            assert!(usable - budget.assigned_bytes() <= budget.cache_bytes / 3, "{budget:?}");
            assert!(budget.history_bytes >= 2 * VALUE_BYTES_DEFAULT_MAX, "{budget:?}");
        }
    }

    #[test]
    fn larger_part_takes_from_the_caches() {
        let settings = MemorySettings::new(8000 * MIB);
        let usual = settings.divide();
        let history_bytes = usual.history_bytes + 50 * MIB;
        let cache_bytes = usual.cache_bytes - 50 * MIB;
        let changed = MemorySettings { history_bytes: Some(history_bytes), ..settings }.divide();
        assert_eq!(changed, MemoryBudget { history_bytes, cache_bytes, ..usual });
    }

    #[test]
    fn parts_beyond_the_budget_leave_a_small_cache() {
        let huge = Some(usize::MAX);
        let usual = MemorySettings::new(160 * MIB);
        let budget =
            MemorySettings { request_bytes: huge, unapplied_bytes: huge, ..usual }.divide();
        assert_eq!(budget.cache_bytes, 8 * MIB);
        assert_eq!(budget.assigned_bytes(), usize::MAX);
    }
}
