//! Gives a shard in memory its index rows, so that each search of these tests also runs on them.

use super::{Index, Shard};
use crate::{Definition, IndexVisitor, Listing, Rows, Work, audit, next_updates};
use bytes::Bytes;
use flotilla_types::index::{IndexId, IndexPart, IndexState, Indexes, ShardIndex};
use flotilla_types::{Key, KeyRange, Space, Stored, ValueType};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

pub(super) struct IndexedShard<'a> {
    keys: &'a Shard,
    index: ShardIndex,
    rows: BTreeMap<Vec<u8>, Bytes>,
}

impl Index {
    pub(super) fn with_rows<'a>(&self, keys: &'a Shard) -> IndexedShard<'a> {
        let words = self.definition.clone();
        let definition = Definition::new(IndexId(0), Space::DEFAULT, "i".into(), words).unwrap();
        let mut shard = IndexedShard {
            keys,
            index: ShardIndex { scope: definition.scope().into(), state: IndexState::default() },
            rows: [(vec![IndexPart::Definition as u8], definition.encode())].into(),
        };
        while let Some(update) = next_updates(&shard, Work::All).unwrap().pop() {
            shard.index.state.progress = update.progress.unwrap();
            let rows = update.rows.into_iter();
            shard.rows.extend(rows.map(|(name, value)| (name, value.unwrap().into())));
        }
        assert!(shard.index.is_complete());
        assert_eq!(audit(&shard), Ok(None));
        shard
    }
}

impl Rows for IndexedShard<'_> {
    type Error = !;

    fn get(&self, key: &Key) -> Result<Option<Stored>, !> {
        self.keys.get(key)
    }

    fn list(&self, ranges: &[KeyRange], of: ValueType, max: usize) -> Result<Listing, !> {
        self.keys.list(ranges, of, max)
    }

    fn indexes(&self) -> Indexes {
        let mut indexes = Indexes::default();
        indexes.insert(0, self.index.clone());
        indexes
    }

    fn index_row(&self, _: u32, name: &[u8]) -> Result<Option<Bytes>, !> {
        Ok(self.rows.get(name).cloned())
    }

    fn scan_index(&self, _: u32, names: Range<&[u8]>, visit: IndexVisitor) -> Result<(), !> {
        let rest = self.rows.range::<[u8], _>((Bound::Included(names.start), Bound::Unbounded));
        let mut rows = rest.take_while(|(name, _)| &name[..] < names.end);
        let _ = rows.try_for_each(|(name, value)| visit(name, value));
        Ok(())
    }
}
