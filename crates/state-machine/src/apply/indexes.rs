//! Marks the written keys of indexes, and applies the steps of their indexer (decision 113).

use super::entry_applier::EntryApplier;
use crate::format::index_rows::{data_rest, encode, scope_rest, state_rest};
use bytes::Bytes;
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout::RowKind;
use flotilla_types::index::{
    IndexPart, IndexScope, IndexStage, IndexState, IndexStep, IndexUpdate, Mark, ShardIndex,
};
use flotilla_types::{Key, KeyHead, LogIndex, Space, Stored, ValueType, planted_bug};
use std::sync::Arc;

/// A row of marks ends after the one that exceeds this.
const ROW_BYTES: usize = 8 << 10;
/// The marks of one entry may exceed the size of its keys by this much. Hundreds of indexes on one
/// prefix could otherwise fill the memory. Those beyond it are dropped, and then built again.
const REPEATED_BYTES_MAX: usize = 8 << 20;
/// A mark counts this much of the pages of a hash, because one read serves all its marks so far.
const PAGE_BYTES_MAX: u64 = 32 << 10;
/// The encoding of a mark, besides its name.
const MARK_BYTES: usize = 8;

/// A key that was or is a hash or a document.
pub(super) struct Written {
    key: Key,
    /// Before and after the write.
    types: [Option<ValueType>; 2],
    bytes: u32,
}

impl Written {
    fn is_in(&self, scope: &IndexScope) -> bool {
        self.types.contains(&Some(scope.value_type())) && scope.has_key(&self.key)
    }

    fn mark(&self, scope: &IndexScope) -> Mark {
        let stays = self.types[1] == Some(scope.value_type());
        Mark { name: self.key.to_bytes(), bytes: if stays { self.bytes } else { 0 } }
    }

    fn mark_bytes(&self) -> usize {
        MARK_BYTES + self.key.as_bytes().len()
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Its marks follow at the end of the entry.
    #[cold]
    pub(super) fn note_indexed_write(
        &mut self,
        key: &Key,
        before: Option<KeyHead>,
        after: Option<&Stored>,
    ) {
        let types = [before, after.map(|new| new.head)].map(|head| Some(head?.tag.value_type));
        if !types.iter().any(|one| matches!(one, Some(ValueType::Hash | ValueType::Json))) {
            return;
        }
        planted_bug!(self.faults, RewriteNotMarked, {
            if before.is_some() && after.is_some() {
                return;
            }
        });
        let bytes = after.map_or(0, |new| {
            let own_row = key.as_bytes().len() as u64 + u64::from(new.head.value_bytes);
            new.usage(key).min(own_row + PAGE_BYTES_MAX)
        });
        let bytes = bytes.try_into().unwrap_or(u32::MAX);
        self.written_keys.push(Written { key: key.clone(), types, bytes });
    }

    #[cold]
    pub(super) fn write_marks(&mut self) {
        let written = std::mem::take(&mut self.written_keys);
        let mut room = REPEATED_BYTES_MAX + written.iter().map(Written::mark_bytes).sum::<usize>();
        for (number, index) in self.loaded.state.indexes.clone().live() {
            let own: Vec<_> = written.iter().filter(|one| one.is_in(&index.scope)).collect();
            if own.is_empty() {
                continue;
            }
            let Some(rest) = room.checked_sub(own.iter().map(|one| one.mark_bytes()).sum()) else {
                self.drop_index(number);
                continue;
            };
            room = rest;
            let mut index = index.clone();
            self.append_marks(number, &own, &mut index);
            self.put_index(number, index);
        }
    }

    fn append_marks(&mut self, number: u32, written: &[&Written], index: &mut ShardIndex) {
        let end = &mut index.state.marked;
        let mut marks = Vec::new();
        let mut row_bytes = 0;
        for (position, one) in written.iter().enumerate() {
            let mark = one.mark(&index.scope);
            end.add(&mark);
            marks.push(mark);
            row_bytes += one.mark_bytes();
            if row_bytes > ROW_BYTES || position + 1 == written.len() {
                self.put_index_row(number, &IndexPart::marks_row(end.keys), &encode(&marks));
                marks.clear();
                row_bytes = 0;
            }
        }
    }

    pub(crate) fn apply_index_step(&mut self, step: IndexStep) {
        match step {
            IndexStep::Add(indexes) => {
                for (scope, definition) in indexes {
                    self.add_index(scope, &definition);
                }
            }
            IndexStep::Drop(numbers) => {
                for number in numbers {
                    self.drop_index(number);
                }
            }
            IndexStep::Update { reader, updates } => {
                if self.loaded.state.membership.contains(reader) {
                    for update in updates {
                        self.update_index(update);
                    }
                }
            }
        }
    }

    fn add_index(&mut self, scope: IndexScope, definition: &Bytes) {
        let state = &self.loaded.state;
        let indexes = &state.indexes;
        // The first count of a shard reads only keys, so it would lose the bytes of the rows.
        let is_counted = state.tally.is_some_and(|tally| tally.is_counted);
        let is_new = indexes.find(scope.id).is_none();
        if !(is_counted && is_new && indexes.has_room()) || scope.database.is_internal() {
            return;
        }
        // A number that was in use a moment ago would have many deleted rows to read.
        let serial = self.current_entry();
        let mut number = serial.0 as u32;
        while indexes.get(number).is_some() {
            number = number.wrapping_add(1);
        }
        self.put_row(RowKind::Index, &scope_rest(number), &encode(&scope));
        self.put_index_row(number, &[IndexPart::Definition as u8], definition);
        let state = IndexState { serial, ..IndexState::default() };
        self.put_index(number, ShardIndex { scope: Arc::new(scope), state });
    }

    /// Nobody would follow their marks during a restore. A review adds them again after it.
    pub(super) fn drop_all_indexes(&mut self) {
        for (number, _) in self.loaded.state.indexes.clone().live() {
            self.drop_index(number);
        }
    }

    fn drop_index(&mut self, number: u32) {
        let found = self.loaded.state.indexes.get(number);
        let Some(mut index) = found.filter(|index| !index.is_dropped()).cloned() else { return };
        index.state.serial = self.current_entry();
        index.state.progress.stage = IndexStage::Dropped { from: Vec::new() };
        self.put_index(number, index);
    }

    fn update_index(&mut self, IndexUpdate { number, mut serial, progress, rows }: IndexUpdate) {
        let found = self.loaded.state.indexes.get(number);
        planted_bug!(self.faults, StepIgnoresSerial, {
            serial = found.map_or(serial, |index| index.state.serial);
        });
        let Some(mut index) = found.filter(|index| index.state.serial == serial).cloned() else {
            return;
        };
        for (name, value) in rows {
            match value {
                Some(value) => self.put_index_row(number, &name, &value),
                None => self.delete_row(RowKind::IndexData, &data_rest(number, &name)),
            }
        }
        let new_bytes = progress.as_ref().map_or(0, |progress| progress.counts.bytes);
        self.tally_index(index.scope.database, index.state.progress.counts.bytes, new_bytes);
        let Some(progress) = progress else {
            self.delete_row(RowKind::Index, &scope_rest(number));
            self.delete_row(RowKind::Index, &state_rest(number));
            return self.loaded.state.indexes.remove(number);
        };
        index.state.serial = self.current_entry();
        index.state.progress = progress;
        self.put_index(number, index);
    }

    fn tally_index(&mut self, database: Space, old_bytes: u64, new_bytes: u64) {
        let bytes = &mut self.loaded.state.begin_tally().bytes[database.index()];
        *bytes = bytes.wrapping_add(new_bytes).wrapping_sub(old_bytes);
    }

    fn put_index(&mut self, number: u32, index: ShardIndex) {
        self.put_row(RowKind::Index, &state_rest(number), &encode(&index.state));
        self.loaded.state.indexes.insert(number, index);
    }

    fn put_index_row(&mut self, number: u32, name: &[u8], value: &[u8]) {
        self.put_row(RowKind::IndexData, &data_rest(number, name), value);
        let bytes = (name.len() + value.len()) as u64;
        *self.written_bytes += bytes;
        self.effort.bytes += bytes;
    }

    fn current_entry(&self) -> LogIndex {
        self.loaded.state.applied.0.next()
    }
}
