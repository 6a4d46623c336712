//! The sizes and limits of databases (decision 93).
//!
//! Each shard counts its bytes in a [`Tally`]. Its leader sends them in a [`UsageReport`], and the
//! control leader divides the limits into [`Allowances`].

use crate::counts::DatabaseCounts;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{ByteSize, GroupId, IdMap, Key, Space, Version};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Limit {
    pub bytes_max: u64,
    /// A cache evicts keys at its limit. Any other database refuses new data.
    pub is_cache: bool,
}

/// A part of a shard's replicated state. It includes the foreign rows of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Tally {
    /// Until `is_counted`, only the growth since the tally began, which may wrap.
    pub bytes: DatabaseCounts,
    pub is_counted: bool,
    pub evicted_keys: DatabaseCounts,
    /// Evictions that were decided under an earlier control state have no effect.
    pub fence: u64,
}

/// Repeated and late steps are harmless.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum DatabaseStep {
    /// Raises [`Tally::fence`] to this epoch.
    Fence(u64),
    /// The bytes that the shard had when its tally began.
    Count(Box<DatabaseCounts>),
    /// Deletes those of the keys that still have their version, and are not locked.
    Evict { epoch: u64, keys: Vec<(Key, Version)> },
}

/// A key that a cache may evict.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Candidate {
    pub key: Key,
    pub version: Version,
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UsageReport {
    /// A shard that the node leads is missing if it has the default.
    pub shards: IdMap<GroupId, ShardUsage>,
    /// `None` without caches, and if the free space is unknown.
    pub room: Option<CacheRoom>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ShardUsage {
    pub is_uncounted: bool,
    pub fence: u64,
    pub databases: BTreeMap<Space, DatabaseUsage>,
}

/// Of one database in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DatabaseUsage {
    pub keys: u64,
    pub bytes: u64,
    pub evicted_keys: u64,
    /// These two are bytes of about the last second, and 0 without a limit.
    pub recently_written_bytes: u64,
    pub recently_evicted_bytes: u64,
}

/// What the disk of a node can give to all caches together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CacheRoom {
    pub bytes: u64,
    pub bytes_per_second: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Allowances {
    /// Whether the totals include all shards.
    pub is_counted: bool,
    pub totals: BTreeMap<Space, Total>,
    /// For the databases with a limit.
    pub shards: BTreeMap<(GroupId, Space), Allowance>,
}

/// Of one database in all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Total {
    pub keys: u64,
    pub bytes: u64,
    pub evicted_keys: u64,
    /// The setting on which the allowances are based.
    pub limit: Option<Limit>,
    /// The limit, or less while a cache gives way on a disk.
    pub bytes_allowed: u64,
    /// Some shard would still accept an eviction.
    pub may_evict: bool,
}

/// A shard's part of a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Allowance {
    pub bytes: u64,
    pub bytes_per_second: Option<u64>,
    /// Whether a quota has reached its limit, or a cache is close to it. If not, writers beyond
    /// `bytes` wait for the next allowance.
    pub is_full: bool,
}

/// What the writers of a cache wait for. Of several causes, the last one here is reported.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum WaitCause {
    Eviction,
    Disk,
    Backup,
}

/// An element of `GET /v1/databases`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseStatus {
    pub db: u8,
    pub keys: u64,
    pub bytes: u64,
    /// Whether the figures are recent, and include all shards.
    pub counted: bool,
    pub cache: bool,
    /// It is a cache, or some shard has not confirmed the end of one.
    pub may_evict: bool,
    pub bytes_max: Option<u64>,
    /// See [`Total::bytes_allowed`].
    pub bytes_allowed: Option<u64>,
    pub evicted_keys: u64,
    /// Set if writers have waited in the last seconds.
    #[serde(default)]
    pub writers_wait_for: Option<WaitCause>,
}

impl WaitCause {
    pub fn describe(self) -> &'static str {
        match self {
            WaitCause::Eviction => "evictions",
            WaitCause::Disk => "disk space",
            WaitCause::Backup => "a slow backup",
        }
    }
}

impl Limit {
    /// A smaller number probably lacks its unit.
    pub const BYTES_MIN: u64 = 1 << 20;
    /// JSON parsers read smaller numbers exactly.
    pub const BYTES_MAX: u64 = 1 << 50;
    /// Even at a small quota, workers need room for their registrations and a few large jobs.
    const WORKER_BYTES_MIN: u64 = 16 << 20;

    /// The size at which a quota also refuses the users who may exceed it.
    pub fn worker_bytes_max(self) -> u64 {
        self.bytes_max + (self.bytes_max / 4).max(Limit::WORKER_BYTES_MIN)
    }
}

impl Tally {
    /// For a shard whose databases already have this many keys.
    pub fn beginning_with(keys: u64) -> Tally {
        Tally { is_counted: keys == 0, ..Tally::default() }
    }
}

impl DatabaseStep {
    pub fn evicted_keys(&self) -> impl Iterator<Item = &Key> {
        let keys = if let DatabaseStep::Evict { keys, .. } = self { &keys[..] } else { &[] };
        keys.iter().map(|(key, _)| key)
    }
}

impl DatabaseStatus {
    /// Whether it has reached a quota.
    pub fn is_full(&self) -> bool {
        !self.cache && self.bytes_max.is_some_and(|quota| self.bytes >= quota)
    }

    pub fn limit(&self) -> Option<Limit> {
        self.bytes_max.map(|bytes_max| Limit { bytes_max, is_cache: self.cache })
    }
}

/// Such as "cache of 2GiB".
pub fn describe_limit(limit: Option<Limit>) -> String {
    match limit {
        None => "no limit".to_owned(),
        Some(Limit { bytes_max, is_cache: true }) => format!("cache of {}", ByteSize(bytes_max)),
        Some(Limit { bytes_max, is_cache: false }) => format!("quota of {}", ByteSize(bytes_max)),
    }
}

/// `bytes` times `part / whole`, or 0 if there is no whole.
pub fn portion(bytes: u64, part: u64, whole: u64) -> u64 {
    let exact = (u128::from(bytes) * u128::from(part)).checked_div(whole.into());
    exact.unwrap_or(0).try_into().unwrap_or(u64::MAX)
}
