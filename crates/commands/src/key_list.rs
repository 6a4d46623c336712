//! The keys that are fetched for `KEYS` and `SCAN` within a call.

use flotilla_api::redis::Pattern;
use flotilla_types::{Key, Space, ValueType};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// Lower cursors are hashes of keys: a scan uses the list that `KEYS` has fetched in the same call.
/// All cursors have at most 14 digits, which `tostring` of Lua keeps.
pub const FIRST_SAVED_CURSOR: u64 = (1 << HASH_BITS) + 2;
const HASH_BITS: u32 = 46;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyQuery {
    pub space: Space,
    pub pattern: Pattern,
}

/// The steps of a scan that a call asks for.
#[derive(Clone, Copy, Debug)]
pub struct ScanStart {
    pub cursor: u64,
    /// The number of keys in one step.
    pub count: usize,
    /// The keys to examine for all steps.
    pub examined_max: usize,
}

impl ScanStart {
    /// Only the whole list can continue such a scan.
    pub fn has_hash_cursor(&self) -> bool {
        (1..FIRST_SAVED_CURSOR).contains(&self.cursor)
    }
}

/// The keys that match a query.
#[derive(Debug)]
pub struct KeyList {
    pub(crate) query: KeyQuery,
    pub(crate) content: Listed,
}

#[derive(Debug)]
pub(crate) enum Listed {
    /// In the order of [`hash_cursor`].
    Whole(Vec<(Key, ValueType)>),
    /// By their cursors.
    Steps(BTreeMap<u64, ScanStep>),
}

/// The matching keys above `after`, up to `last`.
#[derive(Debug, Default)]
pub struct ScanStep {
    pub after: Option<Key>,
    pub last: Option<Key>,
    pub keys: Vec<(Key, ValueType)>,
    pub next_cursor: u64,
}

impl KeyQuery {
    pub fn matches(&self, key: &Key) -> bool {
        key.space() == self.space && self.pattern.matches(key.as_bytes())
    }
}

impl KeyList {
    pub fn whole(query: KeyQuery, mut keys: Vec<(Key, ValueType)>) -> KeyList {
        keys.sort_by_cached_key(|(key, _)| hash_cursor(key));
        KeyList { query, content: Listed::Whole(keys) }
    }

    pub fn of_steps(query: KeyQuery, steps: BTreeMap<u64, ScanStep>) -> KeyList {
        KeyList { query, content: Listed::Steps(steps) }
    }
}

pub(crate) fn hash_cursor(key: &Key) -> u64 {
    (xxh3_64(key.as_bytes()) >> (u64::BITS - HASH_BITS)) + 1
}
