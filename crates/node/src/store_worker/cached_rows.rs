//! Local rows for threads that must not wait for the disk.

use super::{LocalShard, RowLookup, RowSource};
use flotilla_state_machine::read::key::{Found, find_cached};
use flotilla_storage::store::StateStore;
use flotilla_types::Key;

/// A row counts as unreadable if it is not in memory, or has chunks.
pub struct CachedRows<S>(pub S);

impl<S: StateStore> RowSource for CachedRows<S> {
    fn read(&self, shard: &LocalShard, key: &Key) -> RowLookup {
        match find_cached(&self.0, shard.row_prefix, key, shard.clock, 0) {
            Some(Found::Value(head, value)) => RowLookup::Value(head, value),
            Some(Found::Absent) => RowLookup::Absent,
            Some(Found::TooLong(_)) | None => RowLookup::Unreadable,
        }
    }
}
