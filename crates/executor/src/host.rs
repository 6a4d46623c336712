//! The services and settings that an executor gets from its node.

use crate::{SlowResult, SlowRun};
use bytes::Bytes;
use flotilla_commands::{CallLimits, LocalStore};
use flotilla_gateway::{Gateway, Pending};
use flotilla_protocol::request::Failure;
use flotilla_types::{Key, ShardId, Slots};

/// The node of an executor.
pub trait Host: Gateway {
    /// Ends the call with this id.
    fn answer(&self, id: u64, reply: Result<Bytes, Failure>);
    /// One in `KeyLoad::PER_SAMPLE` commands has this first key. It adds to the load of its shard.
    fn note_sample(&self, _key: Key) {}
    /// The local replicas, for one pass. Reads may wait for the disk.
    fn local_store(&self) -> Box<dyn LocalStore + '_>;
    /// Calls [`SlowRun::run`] on another thread. At most one run is in flight.
    fn run_slowly(&self, run: SlowRun) -> Pending<SlowResult>;
    /// Waits until shards that this node leads may have garbage markers.
    fn garbage(&self) -> Pending<Vec<(ShardId, Slots)>>;
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub limits: CallLimits,
    /// For a run on the first thread. A larger call runs on the second.
    pub quick_bytes_max: usize,
    /// For the keys and rows of large calls between their runs.
    pub fetch_bytes_max: usize,
    /// For unanswered calls, and for commits in flight with their replies. Small and large ones
    /// each have this much.
    pub waiting_bytes_max: usize,
    /// For the rows that were committed or fetched in the last second.
    pub cache_bytes_max: usize,
    /// For the Lua states of one thread.
    pub scripts_bytes_max: usize,
    /// The ids of collections come from it, so it must be random for each start of each node.
    pub seed: u64,
}
