//! Everything outside of a pass that its calls can observe.

use bytes::Bytes;
use flotilla_api::redis::Pattern;
use flotilla_types::{Instant, Key, LocalRow, PlantedFault, Space, Stored, Timestamp, ValueType};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// The replicas of the node that runs a call, with its clocks and subscribers.
pub trait LocalStore {
    /// `None` if the node has no replica of the key, or cannot read it.
    fn row(&self, key: &Key) -> Option<LocalRow>;

    /// The clock of the key's shard, if the node has a replica of it.
    fn clock(&self, key: &Key) -> Option<Timestamp> {
        self.row(key).map(|row| row.clock)
    }

    fn now(&self) -> Instant;

    /// The CPU time of this thread. Without it, the work that a call charges counts as its time.
    fn cpu_time(&self) -> Option<Duration>;

    /// The number of this node's subscriptions that get a message of the channel.
    fn subscribers(&self, _channel: &[u8], _is_sharded: bool) -> u64 {
        0
    }

    fn has_fault(&self, _fault: PlantedFault) -> bool {
        false
    }
}

/// A store without rows and clocks.
pub struct NoReplicas;

impl LocalStore for NoReplicas {
    fn row(&self, _key: &Key) -> Option<LocalRow> {
        None
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn cpu_time(&self) -> Option<Duration> {
        None
    }
}

/// The rows for one run of a call. They may be stale, but each must have been stored once.
pub trait Source {
    fn row(&self, key: &Key) -> Found;

    /// Any copy of the page that `is_valid` accepts.
    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes>;

    /// Whether the call must wait for another call with this key.
    fn is_busy(&self, _key: &Key) -> bool {
        false
    }

    /// `None` if the list has not been fetched.
    fn list(&self, _query: &KeyQuery) -> Option<&KeyList> {
        None
    }
}

#[derive(Clone, Debug)]
pub enum Found {
    Present(Stored),
    Absent,
    /// The row has to be fetched.
    Unknown,
}

impl From<Option<Stored>> for Found {
    fn from(stored: Option<Stored>) -> Found {
        stored.map_or(Found::Absent, Found::Present)
    }
}

/// The keys that `KEYS` or `SCAN` asks for within a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyQuery {
    pub space: Space,
    pub pattern: Pattern,
}

/// The keys that match a query, in the order of their cursors.
#[derive(Clone, Debug)]
pub struct KeyList {
    pub query: KeyQuery,
    pub(crate) keys: Vec<(Key, ValueType)>,
}

impl KeyQuery {
    pub fn matches(&self, key: &Key) -> bool {
        key.space() == self.space && self.pattern.matches(key.as_bytes())
    }
}

impl KeyList {
    pub fn new(query: KeyQuery, mut keys: Vec<(Key, ValueType)>) -> KeyList {
        keys.sort_by_cached_key(|(key, _)| KeyList::cursor_of(key));
        KeyList { query, keys }
    }

    /// It has at most 14 digits, which `tostring` of Lua keeps.
    pub(crate) fn cursor_of(key: &Key) -> u64 {
        (xxh3_64(key.as_bytes()) >> 18) + 1
    }
}
