//! The services and settings that an executor gets from its node.

use crate::{SlowResult, SlowRun};
use bytes::Bytes;
use flotilla_commands::{CallLimits, LocalRow, LocalStore};
use flotilla_feed::{Gateway, Pending};
use flotilla_node::protocol::request::Failure;
use flotilla_node::{LocalRows, MemoryBudget};
use flotilla_types::{Key, ShardId, Slots, Stored};

/// The node of an executor.
pub trait Host: Gateway {
    /// Ends the [`flotilla_node::CallJob`] with this id.
    fn answer(&self, id: u64, reply: Result<Bytes, Failure>);
    /// The local replicas, for one pass. Reads may wait for the disk.
    fn local_store(&self) -> Box<dyn LocalStore + '_>;
    fn leads(&self, shard: ShardId) -> bool;
    /// Calls [`SlowRun::run`] on another thread. At most one run is in flight.
    fn run_slowly(&self, run: SlowRun) -> Pending<SlowResult>;
    /// Waits until shards that this node leads may have garbage markers.
    fn garbage(&self) -> Pending<Vec<(ShardId, Slots)>>;
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub limits: CallLimits,
    /// For unanswered calls. Commits in flight, with their replies, may use as much again.
    pub waiting_bytes_max: usize,
    /// For the rows that were committed or fetched in the last second.
    pub cache_bytes_max: usize,
    /// For the Lua states of one thread.
    pub scripts_bytes_max: usize,
    /// The ids of collections come from it, so it must be random for each start of each node.
    pub seed: u64,
}

impl Options {
    pub fn within(memory: &MemoryBudget, value_bytes_max: usize, seed: u64) -> Options {
        let limits = CallLimits::within(memory.total_bytes, value_bytes_max);
        Options {
            limits: CallLimits { script_bytes_max: memory.script_bytes, ..limits },
            waiting_bytes_max: memory.call_bytes,
            cache_bytes_max: memory.call_row_bytes,
            scripts_bytes_max: memory.script_state_bytes / 2,
            seed,
        }
    }
}

/// [`LocalStore::row`] for the replicas of a node.
pub fn local_row(rows: &LocalRows, key: &Key) -> Option<LocalRow> {
    let shard = rows.shard_of(key)?;
    let stored = match rows.read(shard, key) {
        flotilla_node::LocalRow::Value(head, value) => Some(Stored { head, value }),
        flotilla_node::LocalRow::Absent => None,
        flotilla_node::LocalRow::Unreadable => return None,
    };
    Some(LocalRow { stored, clock: shard.clock, version: shard.version })
}
