//! A shard in memory with one index, for tests and fuzz targets. `cluster` runs aggregations on
//! several.

mod cluster;

pub use cluster::MemoryCluster;

use crate::{Definition, IndexVisitor, Listing, Rows, Scale, Unreadable, Work, next_updates};
use bytes::Bytes;
use flotilla_types::index::{IndexId, IndexPart, IndexState, Indexes, Mark, ShardIndex};
use flotilla_types::{Key, KeyRange, PlantedFault, Slots, Space, Stored, Timestamp, ValueType};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

#[derive(Clone, Default)]
pub struct MemoryShard {
    /// Use [`MemoryShard::write`] once it has an index.
    pub keys: BTreeMap<Key, Stored>,
    pub index: Option<ShardIndex>,
    pub index_rows: BTreeMap<Vec<u8>, Bytes>,
    pub scale: Scale,
    /// It hides the keys that have expired by then, and those of other slots.
    pub clock: Timestamp,
    pub own_slots: Option<Slots>,
    pub fault: Option<PlantedFault>,
    /// How many keys searches and the indexer have read.
    pub reads: Cell<usize>,
}

impl MemoryShard {
    pub fn of(keys: BTreeMap<Key, Stored>) -> MemoryShard {
        MemoryShard { keys, ..MemoryShard::default() }
    }

    /// The index has the default id, and awaits its backfill.
    ///
    /// # Panics
    /// If the definition is invalid.
    pub fn add_index(&mut self, words: &[Bytes]) {
        let definition = Definition::new(IndexId(0), Space::DEFAULT, "i".into(), words.to_vec());
        let definition = definition.expect("the definition is valid");
        let scope = definition.scope().into();
        self.index = Some(ShardIndex { scope, state: IndexState::default() });
        self.index_rows = [(vec![IndexPart::Definition as u8], definition.encode())].into();
    }

    /// `None` deletes the key.
    pub fn write(&mut self, key: Key, value: Option<Stored>) {
        if let Some(index) = self.index.as_mut().filter(|index| index.scope.has_key(&key)) {
            let mark = Mark { name: key.to_bytes(), bytes: value.is_some().into() };
            index.state.marked.add(&mark);
            let row = borsh::to_vec(&vec![mark]).expect("a mark is short");
            self.index_rows.insert(IndexPart::marks_row(index.state.marked.keys), row.into());
        }
        match value {
            Some(value) => self.keys.insert(key, value),
            None => self.keys.remove(&key),
        };
    }

    /// Runs something on a view that hides no key.
    pub fn with_all_keys<T>(&mut self, run: impl FnOnce(&MemoryShard) -> T) -> T {
        let hidden = (std::mem::take(&mut self.clock), self.own_slots.take());
        let result = run(self);
        (self.clock, self.own_slots) = hidden;
        result
    }

    /// Takes one step of the indexer. Returns false if it had nothing to do.
    pub fn step(&mut self, work: Work) -> bool {
        let updates = self.with_all_keys(|shard| next_updates(shard, &|_| work));
        let Some(update) = updates.expect("memory is readable").pop() else { return false };
        for (name, value) in update.rows {
            match value {
                Some(value) => self.index_rows.insert(name, value.into()),
                None => self.index_rows.remove(&name),
            };
        }
        self.index = self.index.take().zip(update.progress).map(|(mut index, progress)| {
            index.state.progress = progress;
            index
        });
        true
    }

    fn is_visible(&self, key: &Key, stored: &Stored) -> bool {
        !stored.head.is_expired(self.clock) && self.own_slots.is_none_or(|own| own.has_key(key))
    }
}

impl Rows for MemoryShard {
    fn get(&self, key: &Key) -> Result<Option<Stored>, Unreadable> {
        self.reads.update(|reads| reads + 1);
        Ok(self.keys.get(key).filter(|stored| self.is_visible(key, stored)).cloned())
    }

    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, Unreadable> {
        let mut listing = Listing { rows: Vec::new(), stopped_at: None };
        let mut bytes = 0;
        let is_wanted = |key: &Key| ranges.iter().any(|range| range.has_key(key));
        for (key, stored) in self.keys.iter().filter(|(key, _)| is_wanted(key)) {
            if stored.head.tag.value_type == value_type && self.is_visible(key, stored) {
                listing.rows.push((key.clone(), stored.clone()));
            }
            bytes += stored.value.len();
            if bytes >= bytes_max {
                listing.stopped_at = Some(key.clone());
                break;
            }
        }
        Ok(listing)
    }

    fn indexes(&self) -> Indexes {
        let mut indexes = Indexes::default();
        if let Some(index) = &self.index {
            indexes.insert(0, index.clone());
        }
        indexes
    }

    fn clock(&self) -> Timestamp {
        self.clock
    }

    fn own_slots(&self) -> Option<Slots> {
        self.own_slots
    }

    fn index_row(&self, _: u32, name: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        Ok(self.index_rows.get(name).cloned())
    }

    fn scan_index(
        &self,
        _: u32,
        names: Range<&[u8]>,
        visit: IndexVisitor,
    ) -> Result<(), Unreadable> {
        let rest =
            self.index_rows.range::<[u8], _>((Bound::Included(names.start), Bound::Unbounded));
        let mut rows = rest.take_while(|(name, _)| &name[..] < names.end);
        let _ = rows.try_for_each(|(name, value)| visit(name, value));
        Ok(())
    }

    fn scale(&self) -> Scale {
        self.scale
    }

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.fault == Some(fault)
    }
}
