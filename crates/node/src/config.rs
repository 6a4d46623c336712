//! The limits and timings of one process.

use crate::memory::MemoryBudget;
use flotilla_consensus::GroupConfig;
use flotilla_control::ShardRules;
use flotilla_search::Scale;
use flotilla_storage::disk::Disk;
use flotilla_storage::log::{LogEnd, RaftLog};
use flotilla_types::PlantedFault;
use std::time::Duration;

/// Settings that can differ between nodes. The control group has the settings of the cluster.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub memory: MemoryBudget,
    /// The entries that the log on disk keeps for members that lack them, while it has room.
    pub kept_log_bytes_max: u64,
    /// Whether the log keeps more in space that nothing else needs.
    pub may_log_grow: bool,
    /// The longest time between two checkpoints if there is something to write.
    pub persist_interval: Duration,
    /// From this load on, leaders defer entries for the followers that a quorum does not need.
    pub busy_writes_per_tick: usize,
    /// On such a node, later writes wait for a batch of at least this many. Not 0.
    pub busy_writes_per_batch: usize,
    /// Also sets the size of the pages of a migration.
    pub snapshot_chunk_bytes: usize,
    /// Snapshots sent at the same time.
    pub transfers_max: usize,
    /// The speed at which scrubs read rows. 0 turns scrubs off.
    pub scrub_bytes_per_second: u64,
    pub scrub_interval: Duration,
    /// After this time, the replicas of a node that is down are created on other nodes. `None`:
    /// never.
    pub replace_after: Option<Duration>,
    /// When shards split and merge. `None`: only for an operator.
    pub shard_rules: Option<ShardRules>,
    /// How often a leader looks for the sessions of silent nodes.
    pub session_sweep_interval: Duration,
    /// The number of the first ticket in each shard. `None`: the time in microseconds, which is
    /// usually above the numbers of earlier runs.
    pub first_ticket: Option<u64>,
    pub group: GroupConfig,
    /// Without it, the node does not detect a restored disk.
    pub log_at_start: Option<LogAtStart>,
    /// Of segments, and of the steps of searches and of the indexer.
    pub index_scale: Scale,
    /// A bug that the simulation plants to test its checks.
    pub fault: Option<PlantedFault>,
}

/// What the simulation changes in searches and in the indexer.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexTuning {
    pub scale: Scale,
    pub fault: Option<PlantedFault>,
}

/// The Raft log as the process found it.
#[derive(Clone, Copy, Debug)]
pub struct LogAtStart {
    pub has_sector_checksums: bool,
    pub end: LogEnd,
}

impl LogAtStart {
    pub fn of(log: &RaftLog<impl Disk>) -> LogAtStart {
        LogAtStart { has_sector_checksums: log.has_sector_checksums(), end: log.end_at_start() }
    }
}

impl NodeConfig {
    pub(crate) fn index_tuning(&self) -> IndexTuning {
        IndexTuning { scale: self.index_scale, fault: self.fault }
    }

    pub(crate) fn has_fault(&self, fault: PlantedFault) -> bool {
        PlantedFault::ENABLED && self.fault == Some(fault)
    }
}

impl Default for NodeConfig {
    fn default() -> NodeConfig {
        NodeConfig {
            memory: MemoryBudget::default(),
            kept_log_bytes_max: 128 << 20,
            may_log_grow: false,
            persist_interval: Duration::from_secs(600),
            busy_writes_per_tick: 3,
            busy_writes_per_batch: 4,
            snapshot_chunk_bytes: 256 << 10,
            transfers_max: 4,
            scrub_bytes_per_second: 8 << 20,
            scrub_interval: Duration::from_secs(3600),
            replace_after: Some(Duration::from_secs(300)),
            shard_rules: Some(ShardRules::default()),
            session_sweep_interval: Duration::from_secs(15),
            first_ticket: None,
            group: GroupConfig::default(),
            log_at_start: None,
            index_scale: Scale::default(),
            fault: None,
        }
    }
}
