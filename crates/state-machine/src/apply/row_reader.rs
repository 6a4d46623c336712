//! Reads the rows of keys for the applier.
//!
//! The applier reads one row at a time. It passes each read that memory cannot answer to a
//! [`Prefetcher`], which knows the speed of the disk and can read the next rows in parallel.

use super::lookahead::Lookahead;
use super::{Applier, GroupApply};
use crate::format::rows::{decode_head, parse_head};
use bytes::{Buf, Bytes};
use flotilla_protocol::transaction::ShardRead;
use flotilla_storage::store::layout::{self, CHECKSUM_BYTES, GENERATION_PREFIX_BYTES};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{
    Change, EntryKind, FieldTimes, GroupId, Key, KeyHead, Mutation, Purpose, ReplicaKey, Space,
    Stored, Tag, Timestamp, Ttl, Version,
};
use std::fmt;
use std::sync::Arc;

/// Brings rows into the caches before the applier needs them.
pub trait Prefetcher: Send {
    /// The lookahead starts over, with other jobs.
    fn restart(&mut self) {}

    /// Must return the result of [`StateStore::get`] for `row`. May also read rows of `lookahead`.
    fn get(&mut self, row: &[u8], lookahead: &mut Lookahead) -> Result<Option<Bytes>, StoreError>;

    /// The same for [`StateStore::get_once`].
    fn get_once(
        &mut self,
        row: &[u8],
        lookahead: &mut Lookahead,
    ) -> Result<Option<Bytes>, StoreError> {
        self.get(row, lookahead)
    }
}

impl fmt::Debug for dyn Prefetcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Prefetcher")
    }
}

#[derive(Debug, Default)]
pub(super) struct RowReader {
    /// Reused for each read.
    row_key: Vec<u8>,
    lookahead: Lookahead,
    prefetcher: Option<Box<dyn Prefetcher>>,
}

/// What happens to a row after it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowFate {
    MayStay,
    /// A write replaces it, so no client sees its value.
    Replaced,
    /// Like `Replaced`, but the key stays, so nothing depends on its old version either. A plain
    /// string may then be read without its version and its bytes.
    Overwritten,
}

impl RowFate {
    pub(super) fn of(mutation: &Mutation, clock: Timestamp) -> RowFate {
        match mutation.change {
            _ if !mutation.condition.is_always() => RowFate::MayStay,
            // Such a put deletes the key, and the shard notes the version of each removed key.
            Change::Put { ttl: Some(Ttl::Until(deadline)), .. } if deadline <= clock => {
                RowFate::Replaced
            }
            Change::Put { .. } => RowFate::Overwritten,
            Change::Delete => RowFate::Replaced,
            _ => RowFate::MayStay,
        }
    }
}

impl RowReader {
    /// The length of the key's value, if memory shows that it is a plain string: inline, and
    /// without a deadline. After `None`, the key may be anything, so use [`RowReader::read_key`].
    /// Like that, it does not see the writes that the current job has not passed to the store.
    pub(super) fn plain_length(
        &mut self,
        store: &impl StateStore,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        space: Space,
        key: &[u8],
    ) -> Option<u32> {
        self.set_row_key(prefix, space, key);
        store.plain_length(&self.row_key).map(u32::from)
    }

    fn set_row_key(&mut self, prefix: &[u8; GENERATION_PREFIX_BYTES], space: Space, key: &[u8]) {
        self.row_key.clear();
        self.row_key.extend_from_slice(prefix);
        layout::put_relative_key(&mut self.row_key, space, key);
    }

    pub(super) fn read_key(
        &mut self,
        store: &impl StateStore,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        key: &Key,
        fate: RowFate,
    ) -> Result<Option<Stored>, StoreError> {
        if fate != RowFate::Overwritten {
            self.set_row_key(prefix, key.space(), key.as_bytes());
        } else if let Some(length) = self.plain_length(store, prefix, key.space(), key.as_bytes()) {
            return Ok(Some(plain_string(length)));
        }
        let row_key = &self.row_key;
        // Only a row from the disk can be damaged, but one that stays may reach a client. A page
        // cannot: its readers compare it with the checksum in its parent.
        let needs_checksum = fate == RowFate::MayStay && key.internal_name(Purpose::Page).is_none();
        if !needs_checksum && let Some(Some(mut row)) = store.get_recent(row_key) {
            row.advance(CHECKSUM_BYTES.min(row.len()));
            let (head, value) = parse_head(&row_key[GENERATION_PREFIX_BYTES..], row)?;
            return Ok(Some(Stored::new(head, value)));
        }
        let row = match (store.get_cached(row_key), &mut self.prefetcher) {
            (Some(row), _) => row,
            (None, Some(prefetcher)) if fate != RowFate::MayStay => {
                prefetcher.get_once(row_key, &mut self.lookahead)?
            }
            (None, Some(prefetcher)) => prefetcher.get(row_key, &mut self.lookahead)?,
            (None, None) => store.get(row_key)?,
        };
        let Some(row) = row else { return Ok(None) };
        let (head, value) = decode_head(&row_key[GENERATION_PREFIX_BYTES..], row)?;
        Ok(Some(Stored::new(head, value)))
    }
}

/// Stands for a plain string whose version and bytes are unknown.
fn plain_string(value_bytes: u32) -> Stored {
    let head = KeyHead {
        version: Version(0),
        tag: Tag::STRING,
        value_bytes,
        chunks: 0,
        chunk_ages: 0,
        deadline: None,
        fields: FieldTimes::NONE,
    };
    Stored::new(head, Bytes::new())
}

impl<S: StateStore> Applier<S> {
    pub fn set_prefetcher(&mut self, prefetcher: Box<dyn Prefetcher>) {
        self.reader.prefetcher = Some(prefetcher);
    }

    pub fn clear_lookahead(&mut self) {
        self.reader.lookahead.clear();
        if let Some(prefetcher) = &mut self.reader.prefetcher {
            prefetcher.restart();
        }
    }

    /// Adds entries to the lookahead.
    pub fn expect_entries(&mut self, run: &GroupApply) {
        if run.replica.group == GroupId::CONTROL {
            return;
        }
        let Some(state) = self.state(run.replica) else { return };
        let row_prefix = state.row_prefix(run.replica);
        for entry in run.entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            self.reader.lookahead.add_entry(row_prefix, &entry.data);
        }
    }

    /// Adds a read of several keys to the lookahead.
    pub fn expect_read(&mut self, replica: ReplicaKey, read: &Arc<ShardRead>) {
        let Some(state) = self.state(replica) else { return };
        let row_prefix = state.row_prefix(replica);
        self.reader.lookahead.add_read(row_prefix, read);
    }
}
