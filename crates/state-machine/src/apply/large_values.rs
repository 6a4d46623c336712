//! Loads the values that are stored in chunks, as far as an operation needs them (decision 135).

use super::entry_applier::EntryApplier;
use crate::read::chunk_rows::ChunkRows;
use crate::read::key::read_chunks;
use bytes::Bytes;
use flotilla_storage::store::layout::{self, RowPrefix};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{ByteRange, Chunks, Key, Mutation, Stored, Timestamp, Version};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

const KNOWN_KEYS_MAX: usize = 1024;

/// The latest chunks of edited values, while the history of changes still has them. The next edit
/// then reads none. They take no memory of their own.
#[derive(Debug, Default)]
pub(crate) struct KnownChunks(BTreeMap<Key, (Version, Weak<Chunks>)>);

impl KnownChunks {
    /// Call this for each write of a key that had chunks.
    pub(super) fn note_write(&mut self, key: &Key, after: Option<&Stored>) {
        let Some(Stored { head, chunks: Some(chunks), .. }) = after else {
            self.0.remove(key);
            return;
        };
        if self.0.len() >= KNOWN_KEYS_MAX {
            self.0.retain(|_, (_, chunks)| chunks.strong_count() > 0);
            if self.0.len() > KNOWN_KEYS_MAX / 2 {
                self.0.clear();
            }
        }
        self.0.insert(key.unshared(), (head.version, Arc::downgrade(chunks)));
    }

    pub(super) fn get(&self, key: &Key, version: Version) -> Option<Arc<Chunks>> {
        self.0.get(key).filter(|(known, _)| *known == version)?.1.upgrade()
    }
}

fn is_whole(stored: &Stored) -> bool {
    stored.value.len() == stored.head.value_bytes as usize
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Loads the old value if the mutation builds on it, or may orphan its pages.
    #[inline]
    pub(crate) fn load_for(
        &self,
        mutation: &Mutation,
        old: Option<&mut Stored>,
        clock: Timestamp,
    ) -> Result<(), StoreError> {
        let Some(old) = old.filter(|old| old.head.chunks > 0) else { return Ok(()) };
        // Only a store builds on an expired value.
        let is_ignored = mutation.rewrites_value() && old.head.is_expired(clock);
        let is_needed = mutation.needs_old_value() && !is_ignored;
        if old.head.tag.has_pages || (is_needed && !self.writer.keeps_chunks) {
            self.load(&mutation.key, old)?;
        } else if is_needed {
            self.load_chunks(&mutation.key, old)?;
        }
        Ok(())
    }

    /// Loads the value in one piece.
    pub(crate) fn load(&self, key: &Key, stored: &mut Stored) -> Result<(), StoreError> {
        stored.join_chunks();
        if !is_whole(stored) {
            stored.value = read_chunks(&self.store.view()?, self.row_prefix(), key, stored.head)?;
        }
        Ok(())
    }

    pub(crate) fn load_range(
        &self,
        range: &ByteRange,
        stored: &Stored,
    ) -> Result<Bytes, StoreError> {
        if is_whole(stored) {
            return Ok(range.of(&stored.value));
        }
        let Stored { head, .. } = *stored;
        let key = &range.key;
        let bytes = range.within(head.value_bytes as usize);
        let known = || self.loaded.known_chunks.get(key, head.version);
        let Some(chunks) = stored.chunks.clone().or_else(known) else {
            let get = |row: &[u8]| self.store.get(row);
            return ChunkRows { get, row_prefix: self.row_prefix(), key, head }.read_range(bytes);
        };
        let mut value = Vec::with_capacity(bytes.len());
        chunks.copy(bytes, &mut value);
        Ok(value.into())
    }

    /// The history gets the whole value with each edit, so this needs all chunks.
    fn load_chunks(&self, key: &Key, stored: &mut Stored) -> Result<(), StoreError> {
        let head = stored.head;
        let chunks = if stored.chunks.is_some() {
            return Ok(());
        } else if is_whole(stored) {
            Arc::new(Chunks::split(&std::mem::take(&mut stored.value), head.version))
        } else if let Some(known) = self.loaded.known_chunks.get(key, head.version) {
            known
        } else {
            let get = |row: &[u8]| self.store.get_once(row);
            let mut chunks = Vec::with_capacity(head.chunks as usize);
            let rows = ChunkRows { get, row_prefix: self.row_prefix(), key, head };
            rows.read_all(|chunk| chunks.push(chunk))?;
            Arc::new(Chunks(chunks))
        };
        stored.chunks = Some(chunks);
        Ok(())
    }

    fn row_prefix(&self) -> RowPrefix {
        let (under, generation) =
            layout::parse_generation(&self.loaded.prefix).expect("the prefix of a generation");
        RowPrefix { under, generation }
    }
}
