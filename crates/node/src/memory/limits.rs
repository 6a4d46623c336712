//! The limits of one command or connection that follow the budget.

use super::{MIB, MemoryBudget};
use flotilla_types::{Transaction, VALUE_BYTES_DEFAULT_MAX};

/// The memory of a connection with small requests.
pub const CONNECTION_BYTES: usize = 8 << 10;
/// With both, the part of a shard still fits into one message between nodes.
const COMMAND_KEYS_MAX: usize = 400_000;
const COMMAND_BYTES_MAX: usize = 64 * MIB;

impl MemoryBudget {
    /// The default for the connections of all listeners.
    pub fn connections_max(&self) -> usize {
        self.connection_bytes / CONNECTION_BYTES
    }

    /// The keys of a Redis command that is not a call, or the operations of a `MULTI`.
    pub fn command_keys_max(&self) -> usize {
        let fitting = self.total_bytes / 3 / Transaction::OPERATION_BYTES;
        fitting.clamp(Transaction::OPERATIONS_MAX, COMMAND_KEYS_MAX)
    }

    /// The arguments of a Redis command or a `MULTI`.
    pub fn command_bytes_max(&self) -> usize {
        let bytes_min = Transaction::data_bytes_max(self.value_bytes_max);
        (self.total_bytes / 16).min(COMMAND_BYTES_MAX).max(bytes_min)
    }

    /// The values of a transaction that has several gets.
    pub fn result_bytes_max(&self) -> usize {
        self.reply_bytes.clamp(VALUE_BYTES_DEFAULT_MAX, Transaction::RESULT_BYTES_MAX)
    }

    /// The stored values that a transaction copies in one shard. The draft, the rows and the
    /// history for watches each have a copy.
    pub fn rewrite_bytes_max(&self) -> usize {
        self.total_bytes / 32
    }

    /// The replies that one Redis connection may plan with. Several such connections still leave
    /// space for the large replies of others.
    pub fn connection_reply_bytes(&self) -> usize {
        self.reply_bytes / 16
    }

    /// The bits that show which keys of caches were read.
    pub fn read_mark_bytes(&self) -> usize {
        self.total_bytes / 128
    }

    /// The commands behind a blocked one. They stay for long, so they get only a part of the pool.
    pub fn blocked_backlog_bytes(&self) -> usize {
        self.reply_bytes / 4
    }
}
