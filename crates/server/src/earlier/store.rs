//! Converts the rows of a store of release 0.1. States and control rows get today's encoding. The
//! rows of shards stay as they are, and dead generations are left out.

use super::{ConvertError, control};
use bytes::Bytes;
use flotilla_control::{ControlState, RowKey};
use flotilla_node::StoredStates;
use flotilla_state_machine::ReplicaState;
use flotilla_state_machine::apply::earlier;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{ClosedStore, StoreError};
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{GroupId, IdMap, Membership, ReplicaKey, Timestamp, VERSION_MARGIN, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A store of release 0.1, seen in today's formats.
pub struct ConvertedStore {
    files: ClosedStore,
    states: IdMap<ReplicaKey, ReplicaState>,
}

impl ConvertedStore {
    pub(super) fn new(files: ClosedStore) -> Result<ConvertedStore, ConvertError> {
        let mut states = IdMap::new();
        for row in files.rows(&[layout::TABLE_STATE], &[layout::TABLE_DATA]) {
            let (key, value) = row?;
            let mut state = decode_state(layout::verify_shared(&key, value)?)?;
            let replica = layout::parse_replica(&key).ok_or(DecodeError::Short("a row key"))?;
            if replica.group == GroupId::CONTROL {
                state.control = read_control(&files, state.row_prefix(replica))?.map(Arc::new);
            }
            states.insert(replica, state);
        }
        Ok(ConvertedStore { files, states })
    }

    pub fn files(&self) -> &ClosedStore {
        &self.files
    }

    pub fn states(&self) -> StoredStates {
        self.states.iter().map(|(key, state)| (*key, Ok(state.clone()))).collect()
    }

    /// The number of keys that the states count.
    pub(super) fn keys(&self) -> u64 {
        self.states.values().map(|state| state.keys).sum()
    }

    /// Lost writes have used versions, which must not return.
    pub(super) fn skip_lost_versions(&mut self) {
        for state in self.states.values_mut() {
            state.version.0 += VERSION_MARGIN;
        }
    }

    /// All rows in key order.
    pub fn rows(&self) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> {
        let shards = self.states.iter().filter(|(key, _)| key.group != GroupId::CONTROL);
        let row_prefixes: BTreeSet<RowPrefix> =
            shards.map(|(key, state)| state.row_prefix(*key)).collect();
        let copied = row_prefixes.into_iter().flat_map(|RowPrefix { under, generation }| {
            let prefix = layout::data_prefix(under, generation);
            self.files.rows(&prefix, &layout::prefix_end(&prefix))
        });
        self.encoded_rows().into_iter().map(Ok).chain(copied)
    }

    /// The states and the control rows, which sort before the rows of all shards.
    fn encoded_rows(&self) -> BTreeMap<Bytes, Bytes> {
        let mut rows = BTreeMap::new();
        for (replica, state) in &self.states {
            let key = layout::state_key(*replica);
            rows.insert(Bytes::copy_from_slice(&key), layout::seal(&key, &state.encode()));
            let Some(control) = &state.control else { continue };
            let RowPrefix { under, generation } = state.row_prefix(*replica);
            for name in control.row_keys() {
                let key = layout::data_row(under, generation, RowKind::Control, &name.encode());
                let body = control.encode_row(name).expect("`row_keys` lists rows that exist");
                let value = layout::seal(&key[GENERATION_PREFIX_BYTES..], &body);
                rows.insert(key.into(), value);
            }
        }
        rows
    }
}

/// State rows of the formats 1 and 2.
fn decode_state(bytes: Bytes) -> Result<ReplicaState, DecodeError> {
    let mut reader = Reader::new(bytes);
    let format = reader.u8("state format")?;
    if !matches!(format, 1 | 2) {
        return Err(DecodeError::Format("replica state", format));
    }
    let mut state = ReplicaState::new(Membership::default());
    state.generation = reader.u32("generation")?;
    state.generation_highest = reader.u32("highest generation")?;
    state.applied = reader.value("applied entry")?;
    state.version = Version(reader.u64("version")?);
    state.clock = Timestamp(reader.u64("clock")?);
    reader.value::<[u64; 3]>("digests")?;
    state.hash = earlier::DIGEST_PAUSED;
    state.keys = reader.u64("keys")?;
    state.bytes = reader.u64("bytes")?;
    state.membership = Membership::decode(&mut reader)?;
    if format == 2 {
        state.filed_under = Some(reader.value("replica id of the rows")?);
    }
    reader.finish()?;
    Ok(state)
}

/// `None` if the replica waits for its first snapshot.
fn read_control(
    files: &ClosedStore,
    row_prefix: RowPrefix,
) -> Result<Option<ControlState>, ConvertError> {
    let prefix = layout::data_row(row_prefix.under, row_prefix.generation, RowKind::Control, &[]);
    let mut rows = BTreeMap::new();
    for row in files.rows(&prefix, &layout::prefix_end(&prefix)) {
        let (key, value) = row?;
        let body = layout::verify_shared(&key[GENERATION_PREFIX_BYTES..], value)?;
        rows.insert(RowKey::decode(&key[prefix.len()..])?, body);
    }
    if rows.is_empty() {
        return Ok(None);
    }
    Ok(Some(control::decode_rows(rows)?))
}
