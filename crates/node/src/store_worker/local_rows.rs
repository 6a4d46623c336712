//! Reads keys from the replicas on this node, on any thread and without asking a leader.
//!
//! The rows may be stale, or locked by a transaction. So a reader must check their versions before
//! it shows a result.

use bytes::Bytes;
use flotilla_state_machine::read::key::{self, Found};
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::{Key, KeyHead, LocalRow, Slots, Stored, Timestamp, Version};
use std::sync::Arc;

/// A readable replica on this node, as of one turn.
#[derive(Clone, Copy, Debug)]
pub struct LocalShard {
    /// Keys with a deadline up to this time count as absent.
    pub clock: Timestamp,
    /// The replica has applied all changes up to this version, and perhaps later ones.
    pub version: Version,
    pub(crate) slots: Slots,
    pub(crate) row_prefix: RowPrefix,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowLookup {
    Value(KeyHead, Bytes),
    /// The row may also have left this node just now. So fetch a row that must exist.
    Absent,
    Unreadable,
}

/// Hides the type of the store.
pub trait RowSource: Send + Sync {
    fn read(&self, shard: &LocalShard, key: &Key) -> RowLookup;
}

impl<S: StateStore> RowSource for S {
    fn read(&self, shard: &LocalShard, key: &Key) -> RowLookup {
        match key::find(self, shard.row_prefix, key, shard.clock, usize::MAX) {
            Ok(Found::Value(head, value)) => RowLookup::Value(head, value),
            Ok(Found::Absent) => RowLookup::Absent,
            // A read through the node, or the next scrub, reports the damage.
            Ok(Found::TooLong(_)) | Err(_) => RowLookup::Unreadable,
        }
    }
}

/// The replicas that a node had in one turn. It is not a snapshot: reads also see later writes.
#[derive(Clone)]
pub struct LocalRows {
    /// In the order of their slots.
    shards: Vec<LocalShard>,
    store: Arc<dyn RowSource>,
}

impl LocalRows {
    pub(crate) fn new(mut shards: Vec<LocalShard>, store: Arc<dyn RowSource>) -> LocalRows {
        shards.sort_by_key(|shard| shard.slots.start);
        LocalRows { shards, store }
    }

    /// The replica that has the key.
    pub fn shard_of(&self, key: &Key) -> Option<&LocalShard> {
        let slot = key.slot().0;
        let after = self.shards.partition_point(|shard| shard.slots.start <= slot);
        self.shards[..after].last().filter(|shard| slot < shard.slots.end)
    }

    /// `None` if this node has no readable replica of the key. May wait for the disk.
    pub fn row(&self, key: &Key) -> Option<LocalRow> {
        let shard = self.shard_of(key)?;
        let stored = match self.store.read(shard, key) {
            RowLookup::Value(head, value) => Some(Stored::new(head, value)),
            RowLookup::Absent => None,
            RowLookup::Unreadable => return None,
        };
        Some(LocalRow { stored, clock: shard.clock, version: shard.version })
    }
}
