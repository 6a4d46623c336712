//! Every pool of a node, with its limit and its overdraft. The listeners' pools, the metrics and
//! the tables of docs/internals/memory.md come from this list.
//!
//! Each kind of client has its own pool, so that it cannot starve another kind (decision 35). The
//! limits of a part can therefore exceed its share. docs/internals/memory.md states the sum.

use super::{MIB, MemoryBudget};
use flotilla_search::limits::{FETCHED_HASH_COPIES, HASH_BYTES_MAX};
use flotilla_types::{PoolId, Pools, Transaction};

/// A step of the indexer needs about 4 MiB while it runs, and up to 3 MiB for its entry.
const INDEX_STEP_BYTES: usize = 7 * MIB;

/// A label of the metrics.
#[derive(Clone, Debug)]
pub struct Part {
    pub name: &'static str,
    pub share_bytes: usize,
    pub pools: Vec<PoolLimit>,
}

#[derive(Clone, Copy, Debug)]
pub struct PoolLimit {
    pub name: &'static str,
    /// `None` if only one module uses the pool, which then has the count.
    pub id: Option<PoolId>,
    pub bytes: usize,
    /// How far the largest allowed items can exceed the limit.
    pub overdraft_bytes: usize,
}

fn own(name: &'static str, bytes: usize) -> PoolLimit {
    PoolLimit { name, id: None, bytes, overdraft_bytes: 0 }
}

fn shared(id: PoolId, name: &'static str, bytes: usize) -> PoolLimit {
    PoolLimit { id: Some(id), ..own(name, bytes) }
}

impl PoolLimit {
    /// It accepts these bytes when it is almost full.
    fn with_overdraft(self, overdraft_bytes: usize) -> PoolLimit {
        PoolLimit { overdraft_bytes, ..self }
    }

    /// Its only user may have this size.
    fn or_single_item(self, bytes: usize) -> PoolLimit {
        self.with_overdraft(bytes.saturating_sub(self.bytes))
    }
}

impl MemoryBudget {
    pub fn parts(&self) -> Vec<Part> {
        let command = self.command_bytes_max();
        let call_rows = own("rows of recent calls", self.call_row_bytes)
            .with_overdraft(self.call_fetch_bytes + self.call_bytes);
        let part = |name, share_bytes, pools| Part { name, share_bytes, pools };
        let single = |name, pool: PoolLimit| part(name, pool.bytes, vec![pool]);
        vec![
            single("caches", own("rows, blocks, lengths and filters", self.cache_bytes)),
            single(
                "recent_rows",
                own("rows until a checkpoint", self.row_bytes()).with_overdraft(command),
            ),
            single("entries", own("Raft entries", self.entry_bytes()).with_overdraft(command)),
            single("history", own("recent changes", self.history_bytes)),
            single("idempotency", own("results by idempotency key", self.idempotency_bytes)),
            part("waiting", self.waiting_bytes, self.waiting_pools()),
            part("requests", self.request_bytes, self.request_pools()),
            part("replies", self.reply_bytes, self.reply_pools()),
            single(
                "link_queues",
                own("messages of nodes", self.link_bytes).with_overdraft(4 * command),
            ),
            part("connections", self.connection_bytes, self.connection_pools()),
            part("calls", self.call_bytes, self.call_pools()),
            single("call_rows", call_rows),
            part("scripts", self.script_state_bytes, self.script_pools()),
            part("subscribers", self.subscriber_bytes, self.subscriber_pools()),
        ]
    }

    pub fn pool_limits(&self) -> impl Iterator<Item = PoolLimit> + use<> {
        self.parts().into_iter().flat_map(|part| part.pools)
    }

    pub fn create_pools(&self) -> Pools {
        let mut pools = Pools::uniform(0);
        for limit in self.pool_limits() {
            if let Some(id) = limit.id {
                pools = pools.with_limit(id, limit.bytes);
            }
        }
        pools
    }

    fn waiting_pools(&self) -> Vec<PoolLimit> {
        let command = self.command_bytes_max();
        vec![
            own("forwarded requests", self.waiting_bytes).with_overdraft(command),
            own("prepared transactions", self.waiting_bytes)
                .with_overdraft(self.waiting_bytes + command),
            own("reserved keys of one shard", 2 * self.call_bytes)
                .with_overdraft(self.call_fetch_bytes),
            own("cursors of scans", self.cursor_bytes()),
            // Each database may have a sixteenth of it beyond the limit.
            own("steps of searches", self.search_step_bytes())
                .with_overdraft(self.search_step_bytes() + HASH_BYTES_MAX),
            own("steps of the indexer", self.index_steps_max() * INDEX_STEP_BYTES),
        ]
    }

    fn request_pools(&self) -> Vec<PoolLimit> {
        use PoolId::*;
        let share = self.request_bytes;
        let command = self.command_bytes_max();
        let keys = self.command_keys_max() * Transaction::OPERATION_BYTES;
        vec![
            shared(SmallRequests, "requests up to 64 KiB", share / 2).with_overdraft(share / 2),
            // One of the two overdrafts can be an open transaction with its operations.
            shared(LargeRequests, "larger requests", share / 2)
                .with_overdraft(2 * command + keys / 2),
            shared(SmallHeld, "small open transactions", share / 4),
            shared(Pipelines, "parsed pipelines", share),
            shared(LongCommands, "parsed long commands", share),
            shared(HugeCommands, "parsed huge commands", share).or_single_item(keys + command),
            shared(Blocked, "blocked commands", share / 2),
            own("hashes that searches fetch", share)
                .or_single_item(FETCHED_HASH_COPIES * HASH_BYTES_MAX),
        ]
    }

    fn reply_pools(&self) -> Vec<PoolLimit> {
        use PoolId::*;
        let share = self.reply_bytes;
        let value = self.value_bytes_max;
        let results = self.result_bytes_max();
        let redis_replies = self.redis_reply_bytes_max();
        vec![
            shared(Reads, "values of gets", share).with_overdraft(value),
            shared(CallReplies, "further replies of calls", 32 * MIB).with_overdraft(results),
            own("first tries of transactions", self.first_result_bytes()),
            own("results up to 1 MiB", self.medium_result_bytes()),
            own("larger results", self.large_result_bytes()).or_single_item(results),
            own("replies that shards keep", self.session_bytes()).with_overdraft(results),
            own("scans in progress", share),
            shared(Watches, "changes for watches", share / 2).with_overdraft(value),
            shared(Pages, "listed keys", share / 2).with_overdraft(value),
            shared(Responses, "HTTP responses", share).or_single_item(results),
            shared(Events, "encoded events", share / 2).or_single_item(value),
            // A continuous backup needs a second stream for its base.
            shared(BackupBlocks, "blocks of backups", (share / 2).max(2 * (value + MIB))),
            shared(RestoreBlocks, "blocks of restores", share / 2).or_single_item(value),
            shared(RedisReplies, "encoded Redis replies", share)
                .with_overdraft(redis_replies - share),
            shared(RedisBacklogs, "commands behind unread replies", share),
        ]
    }

    fn connection_pools(&self) -> Vec<PoolLimit> {
        vec![
            own("smallest buffers", self.connection_bytes),
            shared(PoolId::Buffers, "larger buffers", self.reply_bytes),
            // A socket keeps the bytes that it took while there were fewer connections.
            own("unsent bytes in sockets", self.socket_bytes())
                .with_overdraft(3 * self.socket_bytes()),
            shared(PoolId::ReceiveBuffers, "growth of receive buffers", self.socket_bytes()),
            own("lines of MONITOR", self.tool_bytes()),
            own("entries of SLOWLOG", self.tool_bytes()),
        ]
    }

    fn call_pools(&self) -> Vec<PoolLimit> {
        let share = self.call_bytes;
        let fetched = self.call_fetch_bytes;
        vec![
            own("small waiting calls", share).with_overdraft(share / 2),
            own("large waiting calls", share).with_overdraft(self.command_bytes_max()),
            own("small calls between runs", share),
            own("large calls between runs", fetched),
            own("the running quick call", self.quick_call_bytes),
            own("the running large call", self.large_call_bytes).with_overdraft(fetched),
        ]
    }

    fn script_pools(&self) -> Vec<PoolLimit> {
        vec![
            own("compiled scripts", self.script_state_bytes),
            own("texts of scripts", self.script_text_bytes()),
        ]
    }

    fn subscriber_pools(&self) -> Vec<PoolLimit> {
        let messages = self.total_bytes / 12;
        vec![
            shared(PoolId::Subscriptions, "subscriptions", self.total_bytes / 8),
            shared(PoolId::Messages, "unread messages", messages)
                .with_overdraft(self.value_bytes_max),
        ]
    }

    /// The replies of a dead node stay for a minute, and must leave room for those of others.
    pub fn session_bytes(&self) -> usize {
        (self.total_bytes / 8).max(3 * self.value_bytes_max)
    }

    /// For those that wait for a thread, or run.
    pub fn search_step_bytes(&self) -> usize {
        (self.total_bytes / 16).min(256 * MIB)
    }

    /// At least two, so that a shard without a quorum does not stop the indexes of all others.
    pub fn index_steps_max(&self) -> usize {
        (self.total_bytes / (64 * MIB)).clamp(2, 4)
    }

    pub fn cursor_bytes(&self) -> usize {
        self.waiting_bytes / 4
    }

    pub fn first_result_bytes(&self) -> usize {
        self.reply_bytes.min(256 * MIB)
    }

    pub fn medium_result_bytes(&self) -> usize {
        self.reply_bytes.min(32 * MIB)
    }

    /// A Redis pipeline keeps its results until its slowest shard answers, and an HTTP response
    /// until they are sent.
    pub fn large_result_bytes(&self) -> usize {
        self.reply_bytes.min(128 * MIB)
    }

    /// Beyond this, a connection with unread replies is closed at once.
    pub fn redis_reply_bytes_max(&self) -> usize {
        (2 * self.reply_bytes).max(64 * MIB)
    }

    /// The kernel holds these bytes, but cgroup v2 counts them.
    pub fn socket_bytes(&self) -> usize {
        self.total_bytes / 8
    }

    pub fn tool_bytes(&self) -> usize {
        (self.total_bytes / 256).min(16 * MIB)
    }

    pub fn script_text_bytes(&self) -> usize {
        self.script_state_bytes / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::BUDGET_BYTES_MIN;

    #[test]
    fn each_shared_pool_is_declared_once() {
        let ids = MemoryBudget::default().pool_limits().filter_map(|pool| pool.id);
        let mut numbers: Vec<usize> = ids.map(|id| id as usize).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..PoolId::COUNT));
    }

    /// The default budget is 60 % of its container.
    #[test]
    fn worst_case_is_within_the_bounds_that_the_docs_state() {
        for total in (BUDGET_BYTES_MIN..64 << 30).step_by(37 * MIB) {
            let budget = MemoryBudget::of(total);
            let container = total / 6 * 10;
            let mut worst_case = budget.reserve_bytes();
            for part in budget.parts() {
                for pool in part.pools {
                    let bytes = pool.bytes + pool.overdraft_bytes;
                    assert!(
                        total - part.share_bytes + bytes <= container + MIB,
                        "{total}: {pool:?}"
                    );
                    worst_case += bytes;
                }
            }
            assert!(worst_case <= 3 * container + 512 * MIB, "{total}: {worst_case}");
        }
    }
}
