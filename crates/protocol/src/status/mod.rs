//! The status of the cluster, as the HTTP API, the command line and the dashboard show it. `view`
//! builds it from the parts of the node.

mod archive;
mod hot_keys;
mod indexes;
mod json;

pub use crate::admin::MigrationStatus;
use crate::health::Health;
use crate::probes::Probes;
pub use crate::report::Figures;
use crate::verdict::VerdictStatus;
pub use archive::{ArchivePoints, ArchiveRole, ArchiveStatus, LoadedPoint, PointStatus};
use bytes::Bytes;
use flotilla_types::{ClusterId, NodeId, ShardId};
pub use hot_keys::{HotKeyList, HotKeyStatus, ListedHotKey, without_hot_keys};
pub use indexes::{IndexHalt, IndexReport, IndexStatus, IndexUsage};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The response of `GET /v1/cluster`. Clients also read the responses of older nodes, so a new
/// field needs a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub cluster_id: ClusterId,
    /// The desired replicas of each shard.
    #[serde(rename = "replicas_wanted")]
    pub replicas_desired: u32,
    pub shards_total: u32,
    /// The number of shards after the splits and merges that are in progress or due.
    #[serde(default)]
    pub shards_planned: u32,
    /// The number of shards that the cluster keeps at least.
    #[serde(default)]
    pub shards_min: u32,
    /// Whether shards split only for size, and one node leads them all.
    #[serde(default)]
    pub compact: bool,
    /// Newer features wait for the end of an upgrade. Null if there is none.
    #[serde(default)]
    pub upgrade: Option<UpgradeStatus>,
    /// Decides which features the cluster has.
    #[serde(default)]
    pub format_level: u32,
    /// Whether `rotate-ca` has added an authority, and not retired the old one yet.
    #[serde(default)]
    pub rotating_ca: bool,
    /// The restore point of the last complete backup, in Unix time.
    #[serde(default)]
    pub last_backup_ms: Option<u64>,
    /// The last point that `backup --follow` has stored.
    #[serde(default)]
    pub continuous_backup: Option<PointStatus>,
    /// The last point that `restore --follow` has loaded.
    #[serde(default)]
    pub standby: Option<PointStatus>,
    /// The same for each archive. `continuous_backup` is the one that is late first.
    #[serde(default)]
    pub archives: Vec<ArchiveStatus>,
    pub control: ControlStatus,
    /// Members, by name.
    pub nodes: Vec<NodeStatus>,
    /// Shards, in the order of their slots.
    pub shards: Vec<ShardStatus>,
    /// Replicas that are moving.
    pub moves: Vec<MoveStatus>,
    /// Splits and merges in progress.
    #[serde(default)]
    pub migrations: Vec<MigrationStatus>,
    #[serde(default)]
    pub hot_slots: Vec<HotSlot>,
    /// The indexes for searches, by database and name.
    #[serde(default)]
    pub indexes: Vec<IndexStatus>,
    /// Whether and how fast replicas move.
    pub rebalancing: RebalancingStatus,
    /// Whether leaders and the clients of Sentinels leave sick and distant nodes.
    #[serde(default)]
    pub avoid_slow_nodes: bool,
    /// The nodes or zones that should lead the shards, in order.
    #[serde(default)]
    pub prefer_leaders: Vec<String>,
    /// The node that answers.
    pub seen_by: String,
    /// Whether that node leads the control group. Otherwise, its view may be old.
    pub authoritative: bool,
    pub health: Health,
}

/// An upgrade that has not ended: the cluster still uses the formats of the earlier release.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// Until when nodes can return to the earlier release, in milliseconds since 1970. Null: until
    /// an operator ends the upgrade, or as long as a node runs that release.
    pub earlier_release_until_ms: Option<u64>,
    /// Nodes that run the earlier release, or are down.
    pub waits_for: Vec<String>,
}

/// Whether and how fast replicas move.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RebalancingStatus {
    /// Whether an operator paused moves for balance.
    pub paused: bool,
    /// Bytes that each node sends of moving replicas; 0: no limit.
    pub bytes_per_second: u64,
    /// Whether that is less than by default.
    pub throttled: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ControlStatus {
    pub leader: Option<String>,
    pub voters: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub id: NodeId,
    /// HOST:PORT of its HTTP API.
    pub http: Option<String>,
    /// HOST:PORT for other nodes.
    pub peer: Option<String>,
    /// HOST:PORT for Redis clients.
    pub resp: Option<String>,
    /// HOST:PORT of its Sentinel, from its last report. Null without either.
    #[serde(default)]
    pub sentinel: Option<String>,
    pub zone: String,
    /// Whether it accepts other nodes without TLS: on loopback, or with `--insecure`.
    #[serde(default)]
    pub plain_links: bool,
    /// up, suspect, down, joining, draining or removed.
    pub state: Cow<'static, str>,
    /// Null if it is not down.
    pub down_for_ms: Option<u64>,
    /// Why it should not lead: slow-disk, stands-still, disk-full, shutting-down, wrong-clock,
    /// damaged-store, stuck-store or compaction-backlog; null if it may.
    #[serde(rename = "unfit")]
    pub degraded: Option<Cow<'static, str>>,
    /// Replicas on it, without the control group's.
    pub replicas: u64,
    /// Shards that it leads.
    pub leaders: u64,
    /// Bytes of its keys and values.
    pub bytes: u64,
    /// Null if this node does not know them.
    #[serde(default)]
    pub figures: Option<Figures>,
    /// Null in its first seconds, and without other nodes.
    #[serde(default)]
    pub probes: Option<Probes>,
    /// Null unless it is much slower than the others, or fails more often.
    #[serde(default)]
    pub verdict: Option<VerdictStatus>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardStatus {
    pub id: ShardId,
    /// Its first and last slot.
    pub slots: [u16; 2],
    /// Bytes of its keys and values; 0 while `scrub` is null.
    #[serde(default)]
    pub bytes: u64,
    /// Requests per second; a write counts as four. Null without a leader, and while it is new.
    #[serde(default)]
    pub load: Option<u64>,
    pub leader: Option<String>,
    pub term: u64,
    pub replicas: Vec<ReplicaStatus>,
    /// Null without a report of its leader.
    pub scrub: Option<ScrubStatus>,
}

/// The scrubs of one shard under its present leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScrubStatus {
    pub last: Option<LastScrubStatus>,
    pub running: Option<ScrubProgress>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastScrubStatus {
    /// The log index at which the rows were compared.
    pub index: u64,
    /// When it ended, in milliseconds since 1970, by the leader's clock.
    pub at_ms: u64,
    /// agreed, incomplete, differed or undecided.
    pub result: Cow<'static, str>,
    /// Replicas that were compared.
    pub copies: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// Bytes that the leader has read.
    pub bytes_done: u64,
    /// An estimate.
    pub bytes_total: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub node: String,
    /// voter or learner.
    pub role: Cow<'static, str>,
    /// Whether its node has reported damage in it.
    #[serde(default)]
    pub damaged: bool,
}

/// A replica that moves.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveStatus {
    /// Null for the control group.
    pub shard: Option<ShardId>,
    pub from: Option<String>,
    pub to: Option<String>,
    /// waiting, adding, catching-up, switching or removing.
    pub phase: String,
    /// Null if this node does not know it.
    pub bytes_done: Option<u64>,
    pub bytes_total: u64,
    pub eta_ms: Option<u64>,
}

/// A slot that no split can relieve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotSlot {
    pub slot: u16,
    pub shard: ShardId,
    /// load or size.
    pub by: Cow<'static, str>,
    /// Its share of the shard.
    pub percent: u8,
    /// Only by load, and only for administrators: see [`without_hot_keys`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hottest_keys: Vec<HotKeyStatus>,
}

/// The shard of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Location {
    pub slot: u16,
    pub shard: ShardId,
    pub leader: Option<String>,
    pub replicas: Vec<String>,
}

impl ShardStatus {
    fn voters(&self) -> impl Iterator<Item = &str> {
        let voters = self.replicas.iter().filter(|replica| replica.role == "voter");
        voters.map(|replica| replica.node.as_str())
    }
}

impl ClusterStatus {
    pub fn to_json(&self) -> Bytes {
        serde_json::to_vec(self).expect("plain data with text keys").into()
    }

    /// Nodes that are not removed.
    pub fn members(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter(|node| node.state != "removed")
    }

    pub fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// The first place in `prefer_leaders` that has this member or its zone.
    pub fn leader_rank(&self, name: &str) -> Option<usize> {
        let node = self.members().find(|node| node.name == name)?;
        self.prefer_leaders.iter().position(|one| *one == node.name || *one == node.zone)
    }

    /// The number of shards that have a voter with a better rank than their leader.
    pub fn shards_led_elsewhere(&self) -> usize {
        let is_elsewhere = |shard: &&ShardStatus| {
            let best = shard.voters().filter_map(|node| self.leader_rank(node)).min();
            best != shard.leader.as_ref().and_then(|node| self.leader_rank(node))
        };
        self.shards.iter().filter(is_elsewhere).count()
    }

    /// Whether all members are up, and each shard has a leader and all its replicas. No replica
    /// moves.
    pub fn is_settled(&self) -> bool {
        self.authoritative
            && self.health.shards_incomplete == 0
            && self.shards.iter().all(|shard| shard.leader.is_some())
            && self.moves.is_empty()
            && self.migrations.is_empty()
            && self.shards_total >= self.shards_planned
            && self.members().all(|node| node.state == "up")
    }
}
