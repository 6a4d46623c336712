//! The keys of one shard at one moment, for the many steps of a search.

use super::budget::Budget;
use super::key::read_chunks;
use super::scan::{Row, SharedView, Source};
use crate::apply::Applier;
use crate::format::index_rows::{data_rest, read_indexes};
use crate::format::rows::decode_head;
use crate::format::state::ReplicaState;
use bytes::Bytes;
use flotilla_protocol::migration::Phase;
use flotilla_protocol::request::Reply;
use flotilla_protocol::watch::{Listed, Position};
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{RowVisitor, StateStore, StoreError, StoreView};
use flotilla_types::index::Indexes;
use flotilla_types::{Key, KeyRange, ReplicaKey, Slots, Stored, Timestamp, ValueType, Version};
use std::ops::Range;
use std::sync::Arc;

/// It hides the keys of other slots, and those that had expired at its moment.
#[derive(Clone, Debug)]
pub struct ShardView {
    replica: ReplicaKey,
    row_prefix: RowPrefix,
    view: SharedView,
    slots: Slots,
    position: Position,
    clock: Timestamp,
    indexes: Indexes,
    has_foreign_rows: bool,
    /// `None` before the first migration of the shard.
    owned: Option<Slots>,
    caches_index_rows: bool,
}

impl<S: StateStore> Applier<S> {
    /// `None` if the replica has stopped or left. The inner error is the reply if it lacks slots.
    pub fn view_shard(
        &self,
        replica: ReplicaKey,
        slots: Slots,
    ) -> Result<Option<Result<ShardView, Box<Reply>>>, StoreError> {
        let Some(loaded) = self.running(replica) else { return Ok(None) };
        let state = &loaded.state;
        if !state.ownership.covers(slots) {
            return Ok(Some(Err(Box::new(loaded.moved()))));
        }
        let mut view = self.store.view()?;
        view.keep_only(&loaded.prefix);
        Ok(Some(Ok(ShardView {
            replica,
            row_prefix: state.row_prefix(replica),
            view: SharedView(Arc::new(view)),
            slots,
            position: Position::of(state.version),
            clock: state.clock,
            indexes: state.indexes.clone(),
            has_foreign_rows: state.ownership.phase != Phase::Idle
                || state.ownership.slots.is_some_and(|own| own != slots),
            owned: state.ownership.slots,
            caches_index_rows: false,
        })))
    }
}

impl ShardView {
    /// All keys and indexes of a replica that does not run.
    pub fn of_stored(
        view: Arc<impl StoreView>,
        replica: ReplicaKey,
        state: &ReplicaState,
    ) -> Result<ShardView, StoreError> {
        let row_prefix = state.row_prefix(replica);
        Ok(ShardView {
            replica,
            row_prefix,
            slots: Slots::ALL,
            position: Position::of(state.version),
            clock: Timestamp(0),
            indexes: read_indexes(&*view, row_prefix)?,
            has_foreign_rows: false,
            owned: state.ownership.slots,
            caches_index_rows: false,
            view: SharedView(view),
        })
    }

    pub fn replica(&self) -> ReplicaKey {
        self.replica
    }

    /// It contains exactly the changes up to this position.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The same rows, and also those that it hides. Indexes have rows for all of them.
    #[must_use]
    pub fn with_all_keys(self) -> ShardView {
        ShardView { slots: Slots::ALL, clock: Timestamp(0), ..self }
    }

    /// For searches, which read the same rows again. The indexer would only displace them.
    #[must_use]
    pub fn with_cached_index_rows(self) -> ShardView {
        ShardView { caches_index_rows: true, ..self }
    }

    /// Only for a planted bug.
    #[must_use]
    pub fn without_foreign_keys(self) -> ShardView {
        ShardView { slots: self.owned.unwrap_or(self.slots), ..self }
    }

    pub fn indexes(&self) -> &Indexes {
        &self.indexes
    }

    /// It hides the keys that have expired by this time.
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// The slots that it shows, if the shard may have keys of others.
    pub fn own_slots(&self) -> Option<Slots> {
        self.has_foreign_rows.then_some(self.slots)
    }

    pub fn index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let key = self.index_key(number, name);
        let relative_key = &key[GENERATION_PREFIX_BYTES..];
        if !self.caches_index_rows {
            let verify = |row| layout::verify_shared(relative_key, row);
            return self.view.0.get(&key)?.map(verify).transpose();
        }
        // Nothing else puts the rows of an index into the cache, so each has passed this check.
        let row =
            self.view.0.get_often(&key, &|row| layout::verify(relative_key, row).map(drop))?;
        Ok(row.map(layout::without_checksum))
    }

    /// Like [`ShardView::index_row`], for a page of the codes of vectors (decision 132).
    pub fn bulk_index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let key = self.index_key(number, name);
        let check = |row: &[u8]| layout::verify(&key[GENERATION_PREFIX_BYTES..], row).map(drop);
        Ok(self.view.0.get_bulk(&key, &check)?.map(layout::without_checksum))
    }

    /// Visits the names and values of the rows of an index, in order.
    pub fn scan_index(
        &self,
        number: u32,
        names: Range<&[u8]>,
        visit: RowVisitor<'_>,
    ) -> Result<(), StoreError> {
        if names.is_empty() {
            return Ok(());
        }
        let from = self.index_key(number, names.start);
        let name_start = from.len() - names.start.len();
        self.view.0.try_scan(&from, &self.index_key(number, names.end), &mut |key, row| {
            Ok(visit(&key[name_start..], layout::verify(&key[GENERATION_PREFIX_BYTES..], row)?))
        })
    }

    fn index_key(&self, number: u32, name: &[u8]) -> Vec<u8> {
        let RowPrefix { under, generation } = self.row_prefix;
        layout::data_row(under, generation, RowKind::IndexData, &data_rest(number, name))
    }

    pub fn get(&self, key: &Key) -> Result<Option<Stored>, StoreError> {
        self.key_row(key, |row| self.view.0.get(row))?.map_or(Ok(None), |row| self.stored(&row))
    }

    /// Like [`ShardView::get`], through the cache of rows.
    pub fn get_often(&self, key: &Key) -> Result<Option<Stored>, StoreError> {
        // `decode_head` verifies it.
        let found = self.key_row(key, |row| self.view.0.get_often(row, &|_| Ok(())))?;
        found.map_or(Ok(None), |row| self.stored(&row))
    }

    /// It reads no chunk of the value.
    pub fn version(&self, key: &Key) -> Result<Option<Version>, StoreError> {
        let head = self.key_row(key, |row| self.view.0.get(row))?.map(|row| row.head);
        Ok(head.filter(|head| !head.is_expired(self.clock)).map(|head| head.version))
    }

    fn key_row(
        &self,
        key: &Key,
        get: impl FnOnce(&[u8]) -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Row>, StoreError> {
        if !self.slots.has_key(key) {
            return Ok(None);
        }
        let row_key = self.row_prefix.key_row(key.space(), key.as_bytes());
        let Some(row) = get(&row_key)? else { return Ok(None) };
        let (head, inline) = decode_head(&row_key[GENERATION_PREFIX_BYTES..], row)?;
        Ok(Some(Row { key: key.clone(), head, inline }))
    }

    /// Adds the first values of this type in the ranges to `found`. It stops after passing
    /// `bytes_max` bytes of any rows, and then returns the last key.
    pub fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
        found: &mut Vec<(Key, Stored)>,
    ) -> Result<Option<Key>, StoreError> {
        let mut budget = Budget::of(bytes_max);
        let mut add = |row: Row| {
            if row.head.tag.value_type != value_type {
                return Ok(0);
            }
            let Some(stored) = self.stored(&row)? else { return Ok(0) };
            let chunk_bytes = stored.value.len() - row.inline.len();
            found.push((row.key, stored));
            Ok(chunk_bytes)
        };
        for range in ranges {
            let source = Source::new(&*self.view.0, self.replica, self.row_prefix, range);
            let listed = source.walk(&mut budget, |slot| self.slots.contains(slot), &mut add)?;
            if let Listed::Through(last) = listed {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    fn stored(&self, Row { key, head, inline }: &Row) -> Result<Option<Stored>, StoreError> {
        if head.is_expired(self.clock) {
            return Ok(None);
        }
        let value = match head.chunks {
            0 => inline.clone(),
            _ => read_chunks(&*self.view.0, self.row_prefix, key, *head)?,
        };
        Ok(Some(Stored::new(*head, value)))
    }
}
