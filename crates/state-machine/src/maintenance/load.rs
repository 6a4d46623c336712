//! Loads replicas from their rows: the state, and the tables that stay in memory.

use crate::apply::idempotency::IdempotencyTable;
use crate::apply::removals::Removals;
use crate::apply::{LoadedReplica, Tables};
use crate::format::index_rows::read_indexes;
use crate::format::state::ReplicaState;
use crate::sessions::SessionTable;
use crate::transaction::open::OpenTransactions;
use bytes::Bytes;
use flotilla_control::{ControlState, RowKey};
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::wire::DecodeError;
use flotilla_types::{GroupId, IdMap, IdSet, ReplicaKey};
use std::ops::ControlFlow;
use std::sync::Arc;

/// The content of a store when it is opened.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) replicas: IdMap<ReplicaKey, ReplicaState>,
    pub(crate) tables: IdMap<ReplicaKey, Tables>,
    pub(crate) dead: IdSet<(ReplicaKey, u32)>,
    pub(crate) damaged: Vec<(ReplicaKey, String)>,
}

/// The states that a start would find, without their transactions and idempotent results.
pub fn preview_states(
    view: &impl StoreView,
) -> Result<IdMap<ReplicaKey, Result<ReplicaState, String>>, StoreError> {
    let found = read_state_rows(view)?;
    let mut states: IdMap<_, _> =
        found.damaged.into_iter().map(|(replica, detail)| (replica, Err(detail))).collect();
    for (replica, state) in found.replicas {
        let RowPrefix { under, generation } = state.row_prefix(replica);
        let is_control = replica.group == GroupId::CONTROL;
        let control = if is_control { read_control(view, under, generation) } else { Ok(None) };
        let state = match control {
            Ok(control) => Ok(ReplicaState { control, ..state }),
            Err(StoreError::Damaged(detail)) => Err(detail),
            Err(error) => return Err(error),
        };
        states.insert(replica, state);
    }
    Ok(states)
}

fn read_state_rows(view: &impl StoreView) -> Result<Found, StoreError> {
    let mut found = Found::default();
    let mut unknown = None;
    view.try_scan(&[layout::TABLE_STATE], &[layout::TABLE_STATE + 1], &mut |key, value| {
        let Some(replica) = layout::parse_replica(key) else {
            unknown = Some(key.to_vec());
            return Ok(ControlFlow::Break(()));
        };
        match decode_state(key, value) {
            Ok(state) => {
                found.replicas.insert(replica, state);
            }
            // The row is intact, so another release wrote it. A repair would destroy the replica.
            Err(detail) if layout::verify(key, value).is_ok() => {
                return Err(StoreError::Format(format!("{replica}: {detail}")));
            }
            Err(detail) => found.damaged.push((replica, detail)),
        }
        Ok(ControlFlow::Continue(()))
    })?;
    view.scan(&[layout::TABLE_DEAD], &[layout::TABLE_DEAD + 1], &mut |key, _| {
        match layout::parse_generation(key) {
            Some(generation) => {
                found.dead.insert(generation);
                ControlFlow::Continue(())
            }
            None => {
                unknown = Some(key.to_vec());
                ControlFlow::Break(())
            }
        }
    })?;
    if let Some(key) = unknown {
        return Err(StoreError::Damaged(format!("unknown row \"{}\"", key.escape_ascii())));
    }
    for (replica, state) in &found.replicas {
        let RowPrefix { under, generation } = state.row_prefix(*replica);
        if found.dead.contains(&(under, generation)) {
            return Err(StoreError::Damaged(format!(
                "generation {} of {replica} is both current and dead",
                state.generation
            )));
        }
    }
    Ok(found)
}

pub(crate) fn read_states<S: StateStore>(store: &S) -> Result<Found, StoreError> {
    let view = store.view()?;
    let mut found = read_state_rows(&view)?;
    for (replica, mut state) in std::mem::take(&mut found.replicas) {
        match read_tables(&view, replica, &mut state) {
            Ok(tables) => {
                found.tables.insert(replica, tables);
                found.replicas.insert(replica, state);
            }
            Err(StoreError::Damaged(detail)) => found.damaged.push((replica, detail)),
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Loads one replica from its rows.
pub(crate) fn read_replica<S: StateStore>(
    store: &S,
    replica: ReplicaKey,
) -> Result<LoadedReplica, StoreError> {
    let view = store.view()?;
    let key = layout::state_key(replica);
    let value = view
        .get(&key)?
        .ok_or_else(|| StoreError::Damaged(format!("{replica} has no state row")))?;
    let mut state = decode_state(&key, &value).map_err(StoreError::Damaged)?;
    let tables = read_tables(&view, replica, &mut state)?;
    Ok(LoadedReplica::new(replica, state, tables))
}

/// Reads the rows that a replica keeps in memory.
pub(super) fn read_tables<V: StoreView>(
    view: &V,
    replica: ReplicaKey,
    state: &mut ReplicaState,
) -> Result<Tables, StoreError> {
    let RowPrefix { under, generation } = state.row_prefix(replica);
    match replica.group {
        GroupId::CONTROL => state.control = read_control(view, under, generation)?,
        _ => state.transactions = OpenTransactions::read(view, under, generation)?,
    }
    let rows = RowPrefix { under, generation };
    state.indexes = read_indexes(view, rows)?;
    Ok(Tables {
        idempotency: IdempotencyTable::read(view, under, generation)?,
        sessions: SessionTable::read(view, rows)?,
        removals: Removals::read(view, rows)?,
    })
}

pub(crate) fn decode_state(key: &[u8], value: &[u8]) -> Result<ReplicaState, String> {
    let body = layout::verify(key, value).map_err(|error| error.to_string())?;
    ReplicaState::decode(Bytes::copy_from_slice(body))
        .map_err(|error| format!("invalid state row: {error}"))
}

/// `None` if the generation has no control rows.
fn read_control<V: StoreView>(
    view: &V,
    replica: ReplicaKey,
    generation: u32,
) -> Result<Option<Arc<ControlState>>, StoreError> {
    let prefix = layout::data_row(replica, generation, RowKind::Control, &[]);
    let mut rows = Vec::new();
    view.try_scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
        let body = layout::verify(&key[GENERATION_PREFIX_BYTES..], value)?;
        let name = RowKey::decode(&key[prefix.len()..])
            .map_err(|error| StoreError::Damaged(format!("control row: {error}")))?;
        rows.push((name, Bytes::copy_from_slice(body)));
        Ok(ControlFlow::Continue(()))
    })?;
    if rows.is_empty() {
        return Ok(None);
    }
    let control = ControlState::from_rows(rows).map_err(|error| {
        let detail = format!("control rows of {replica}: {error}");
        match error {
            DecodeError::Format(..) => StoreError::Format(detail),
            _ => StoreError::Damaged(detail),
        }
    })?;
    Ok(Some(Arc::new(control)))
}
