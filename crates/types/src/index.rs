//! The indexes of one shard, and the steps that change their rows (decision 113).
//!
//! The state machine appends the name of each written key to the *marks* of its indexes. The leader
//! reads the marked keys, and logs the changes of all other rows, which replicas store unread.

use crate::{Key, LogIndex, ReplicaId, Space, ValueType};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The memory of the indexes in one shard. Further indexes get no rows.
const TABLE_BYTES_MAX: usize = 1 << 20;
/// What an index takes of that, besides its name and its prefixes.
const INDEX_BYTES: usize = 1 << 10;
/// Reading a key costs as much as this many bytes of its value.
pub const KEY_COST: u64 = 256;
/// Writers wait for an index whose lag [costs](MarkCount::cost) more.
pub const LAG_COST_MAX: u64 = 4 << 20;

/// Random for each definition. So a shard cannot take it for another one with the same name.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize,
)]
pub struct IndexId(pub u128);

/// The part of a definition that a shard keeps in memory.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IndexScope {
    pub id: IndexId,
    /// The version of the rules that turn a value into an entry.
    pub term_rules: u8,
    pub database: Space,
    pub name: Bytes,
    /// Otherwise it has hashes.
    pub has_documents: bool,
    pub prefixes: Vec<Bytes>,
}

/// A number of marks. It is also a position among all marks of an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MarkCount {
    pub keys: u64,
    /// Of those keys and their values.
    pub bytes: u64,
    /// The keys among them that have left the index.
    pub removals: u64,
}

/// Says that a key was written.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Mark {
    pub name: Bytes,
    /// Of the key and its new value. Zero if the key has left the index.
    pub bytes: u32,
}

/// Invariant: unless it is dropped, each key under its prefixes has the entry of its value, or is
/// marked, or the backfill has yet to reach it. The simulation's checker `index rows` verifies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardIndex {
    pub scope: Arc<IndexScope>,
    pub state: IndexState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IndexState {
    /// The entry of its last step.
    pub serial: LogIndex,
    /// The end of the marks.
    pub marked: MarkCount,
    pub progress: IndexProgress,
}

/// What only the steps of the indexer change.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IndexProgress {
    pub stage: IndexStage,
    /// The marks before this position are handled.
    pub done: MarkCount,
    /// On a low disk, only the deleted keys among so many marks have lost their entries.
    pub removals_done: u64,
    pub counts: IndexCounts,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum IndexStage {
    /// It has passed so many keys.
    Backfill {
        after: Option<Key>,
        keys: u64,
    },
    Complete,
    /// The rows before this one are deleted.
    Dropped {
        from: Vec<u8>,
    },
}

/// Each key with an entry is in one of the first two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IndexCounts {
    pub listed: u64,
    /// A value does not fit its field.
    pub rejected: u64,
    /// About the part of `bytes` that no live entry needs. Merges free it.
    pub stale_bytes: u64,
    /// Of all rows but the definition and the marks.
    pub bytes: u64,
}

/// The first byte in the name of a row of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum IndexPart {
    Definition = 0,
    /// `[position u64 BE]`: the marks that end there.
    Marks = 1,
    Homes = 2,
    Segments = 3,
    Vectors = 4,
    Manifest = 5,
}

/// Repeated and late steps cost time, but have no effect.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum IndexStep {
    /// With the rows of their definitions.
    Add(Vec<(IndexScope, Bytes)>),
    /// By their numbers in the shard.
    Drop(Vec<u32>),
    /// It has no effect unless the replica that has read the keys is still a member. After a
    /// recovery, they may have other values.
    Update { reader: ReplicaId, updates: Vec<IndexUpdate> },
}

/// It applies only while its index has this serial, so it knows all rows that it replaces.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IndexUpdate {
    pub number: u32,
    pub serial: LogIndex,
    /// `None` after the last row of a dropped index.
    pub progress: Option<IndexProgress>,
    /// Names and values. `None` deletes the row.
    pub rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// The indexes of a shard by their numbers, which begin the keys of their rows. A clone is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(Option<Arc<BTreeMap<u32, ShardIndex>>>);

impl IndexScope {
    pub fn value_type(&self) -> ValueType {
        if self.has_documents { ValueType::Json } else { ValueType::Hash }
    }

    pub fn has_key(&self, key: &Key) -> bool {
        key.space() == self.database
            && self.prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix))
    }

    fn memory_bytes(&self) -> usize {
        let prefixes = self.prefixes.iter().map(|prefix| size_of::<Bytes>() + prefix.len());
        INDEX_BYTES + self.name.len() + prefixes.sum::<usize>()
    }
}

impl MarkCount {
    pub fn add(&mut self, mark: &Mark) {
        self.keys += 1;
        self.bytes += u64::from(mark.bytes);
        self.removals += u64::from(mark.bytes == 0);
    }

    #[must_use]
    pub fn since(self, earlier: MarkCount) -> MarkCount {
        MarkCount {
            keys: self.keys.saturating_sub(earlier.keys),
            bytes: self.bytes.saturating_sub(earlier.bytes),
            removals: self.removals.saturating_sub(earlier.removals),
        }
    }

    /// The work to read the keys, in bytes.
    pub fn cost(self) -> u64 {
        self.keys * KEY_COST + self.bytes
    }
}

impl IndexCounts {
    pub fn entries(self) -> u64 {
        self.listed.saturating_add(self.rejected)
    }
}

impl Default for IndexStage {
    fn default() -> IndexStage {
        IndexStage::Backfill { after: None, keys: 0 }
    }
}

impl IndexPart {
    /// The name of the row with the marks that end after so many.
    pub fn marks_row(end: u64) -> Vec<u8> {
        [&[IndexPart::Marks as u8][..], &end.to_be_bytes()].concat()
    }

    /// What a row adds to [`IndexCounts::bytes`].
    pub fn counted_bytes(name: &[u8], value: &[u8]) -> u64 {
        let is_counted = name.first().is_some_and(|part| *part >= IndexPart::Homes as u8);
        if is_counted { (name.len() + value.len()) as u64 } else { 0 }
    }
}

impl ShardIndex {
    /// The marks that are not handled yet.
    pub fn lag(&self) -> MarkCount {
        self.state.marked.since(self.state.progress.done)
    }

    pub fn is_complete(&self) -> bool {
        self.state.progress.stage == IndexStage::Complete
    }

    pub fn is_dropped(&self) -> bool {
        matches!(self.state.progress.stage, IndexStage::Dropped { .. })
    }

    pub fn has_work(&self) -> bool {
        !self.is_complete() || self.lag().keys > 0
    }
}

impl IndexStep {
    pub fn bytes(&self) -> usize {
        const ITEM_BYTES: usize = 64;
        match self {
            IndexStep::Add(indexes) => {
                indexes.iter().map(|(scope, row)| scope.memory_bytes() + row.len()).sum()
            }
            IndexStep::Drop(numbers) => ITEM_BYTES + size_of_val(&numbers[..]),
            IndexStep::Update { updates, .. } => {
                let rows = updates.iter().flat_map(|update| &update.rows);
                let row_bytes = rows.map(|(name, value)| {
                    ITEM_BYTES + name.len() + value.as_ref().map_or(0, Vec::len)
                });
                updates.len() * INDEX_BYTES + row_bytes.sum::<usize>()
            }
        }
    }

    /// Whether it adds an index or an entry. Other steps write rows only in order to free space.
    pub fn adds_rows(&self) -> bool {
        match self {
            IndexStep::Add(_) => true,
            IndexStep::Drop(_) => false,
            IndexStep::Update { updates, .. } => {
                let is_home = |name: &[u8]| name.first() == Some(&(IndexPart::Homes as u8));
                let mut rows = updates.iter().flat_map(|update| &update.rows);
                rows.any(|(name, value)| value.is_some() && is_home(name))
            }
        }
    }
}

impl Indexes {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Also the dropped ones that still have rows.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &ShardIndex)> {
        self.0.iter().flat_map(|all| all.iter()).map(|(number, index)| (*number, index))
    }

    pub fn live(&self) -> impl Iterator<Item = (u32, &ShardIndex)> {
        self.iter().filter(|(_, index)| !index.is_dropped())
    }

    pub fn find(&self, id: IndexId) -> Option<(u32, &ShardIndex)> {
        self.live().find(|(_, index)| index.scope.id == id)
    }

    pub fn get(&self, number: u32) -> Option<&ShardIndex> {
        self.0.as_ref()?.get(&number)
    }

    /// Whether it accepts another index.
    pub fn has_room(&self) -> bool {
        self.iter().map(|(_, index)| index.scope.memory_bytes()).sum::<usize>() < TABLE_BYTES_MAX
    }

    /// Of all their rows.
    pub fn bytes(&self) -> u64 {
        self.iter().map(|(_, index)| index.state.progress.counts.bytes).sum()
    }

    /// The sum of a number over the indexes of one database.
    pub fn sum_in(&self, database: Space, number: impl Fn(&ShardIndex) -> u64) -> u64 {
        let own = self.iter().filter(|(_, index)| index.scope.database == database);
        own.map(|(_, index)| number(index)).sum()
    }

    pub fn insert(&mut self, number: u32, index: ShardIndex) {
        Arc::make_mut(self.0.get_or_insert_default()).insert(number, index);
    }

    pub fn remove(&mut self, number: u32) {
        if let Some(all) = &mut self.0 {
            Arc::make_mut(all).remove(&number);
        }
        self.0.take_if(|all| all.is_empty());
    }
}
