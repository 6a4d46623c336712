//! Creates, installs and deletes all rows of a replica.
//!
//! A generation is in the list of dead generations from before its first row until the store
//! switches to it. So after a crash at any point, one generation is current and the other one is
//! dead. No other state has to be restored.

use super::load::read_tables;
use crate::apply::{Applier, ApplyError, LoadedReplica, Tables};
use crate::format::rows::RowWriter;
use crate::format::snapshot::{ChunkError, Incoming};
use crate::format::state::ReplicaState;
use bytes::Bytes;
use flotilla_storage::store::layout::{self, RowPrefix};
use flotilla_storage::store::{Load, StateStore, StoreError, StoreView, WriteBatch};
use flotilla_types::{ReplicaKey, planted_bug};
use std::ops::ControlFlow;

/// Rows deleted per batch before a generation is reused.
const CLEAR_ROWS: usize = 1000;
/// Reading more at once would delay the writes of all shards.
pub const SWEEP_BYTES: usize = 1 << 20;
/// Besides its rows, a checkpoint writes an index and a new list of tables.
const CHECKPOINT_MARGIN_BYTES: usize = 1 << 20;
/// The rest of a larger snapshot is written as tables.
const BATCHED_BYTES_MAX: usize = 1 << 20;

/// A snapshot that is being installed.
#[derive(Debug)]
pub(crate) struct Installation {
    incoming: Incoming,
    batched_bytes: usize,
    load: Option<Load>,
}

/// Why a snapshot was not installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The chunk is damaged, out of order or has an unknown format. The transfer must start again.
    #[error("invalid snapshot of {replica}")]
    Refused {
        replica: ReplicaKey,
        #[source]
        source: ChunkError,
    },
    #[error("no snapshot is being installed as generation {generation} of {replica}")]
    NotInProgress { replica: ReplicaKey, generation: u32 },
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

impl From<StoreError> for InstallError {
    fn from(error: StoreError) -> InstallError {
        InstallError::Apply(error.into())
    }
}

fn put_dead(writer: &mut RowWriter, replica: ReplicaKey, generation: u32) {
    writer.put_own(&layout::dead_key(replica, generation), |_| {});
}

impl<S: StateStore> Applier<S> {
    /// Creates a replica with its first state.
    pub fn create(&mut self, replica: ReplicaKey, state: ReplicaState) -> Result<(), ApplyError> {
        self.check()?;
        assert!(!self.replicas.contains_key(&replica), "{replica} already exists");
        assert!(
            state.generation <= state.generation_highest,
            "{replica}: generation above the highest"
        );
        let mut writer = RowWriter::default();
        let loaded = LoadedReplica::new(replica, state, Tables::default());
        let generation = (replica, loaded.state.generation);
        if self.dead.contains(&generation) {
            // Before a crash, the store created the replica but the log did not, so it was
            // destroyed at the restart.
            self.clear(generation.0, generation.1)?;
            writer
                .batch
                .delete(Bytes::copy_from_slice(&layout::dead_key(generation.0, generation.1)));
        } else if !self.rows_of(generation, None, 1)?.0.is_empty() {
            return Err(StoreError::Damaged(format!(
                "{replica} cannot be created: the store already has rows of it"
            ))
            .into());
        }
        if let Some(control) = &loaded.state.control {
            for key in control.row_keys() {
                let value = control.encode_row(key).expect("row_keys lists rows that exist");
                writer.put_control(&loaded.prefix, &key.encode(), &value, 0);
            }
        }
        writer.put_state(replica, &loaded.state);
        self.write(writer.batch)?;
        self.dead.remove(&generation);
        self.replicas.insert(replica, loaded);
        Ok(())
    }

    /// Deletes the state of a replica. Its data rows are deleted later. Does nothing if the replica
    /// does not exist.
    pub fn destroy(&mut self, replica: ReplicaKey) -> Result<(), ApplyError> {
        self.check()?;
        let generations = match self.replicas.get(&replica) {
            Some(loaded) => vec![loaded.state.row_prefix(replica)],
            // The state is damaged, so the generations are unknown. A recovered replica may use one
            // of them.
            None => {
                let is_used = |row_prefix: &RowPrefix| {
                    self.replicas
                        .iter()
                        .any(|(key, loaded)| loaded.state.row_prefix(*key) == *row_prefix)
                };
                let found = self
                    .generations_of(replica)?
                    .into_iter()
                    .map(|generation| RowPrefix { under: replica, generation });
                found.filter(|row_prefix| !is_used(row_prefix)).collect()
            }
        };
        let mut writer = RowWriter::default();
        for RowPrefix { under, generation } in &generations {
            put_dead(&mut writer, *under, *generation);
        }
        writer.batch.delete(Bytes::copy_from_slice(&layout::state_key(replica)));
        self.write(writer.batch)?;
        self.replicas.remove(&replica);
        self.scrubs.remove(&replica);
        // Generations being installed are already in the list of dead ones.
        self.installing.retain(|(owner, _), _| *owner != replica);
        self.dead.extend(
            generations.into_iter().map(|row_prefix| (row_prefix.under, row_prefix.generation)),
        );
        Ok(())
    }

    fn generations_of(&self, replica: ReplicaKey) -> Result<Vec<u32>, ApplyError> {
        let mut from = layout::data_prefix(replica, 0).to_vec();
        let end = layout::prefix_end(&layout::data_prefix(replica, u32::MAX));
        let mut generations = Vec::new();
        loop {
            let mut found = None;
            self.store.view()?.scan(&from, &end, &mut |key, _| {
                found = layout::parse_generation(key);
                ControlFlow::Break(())
            })?;
            let Some((_, generation)) = found else { return Ok(generations) };
            generations.push(generation);
            from = layout::prefix_end(&layout::data_prefix(replica, generation));
        }
    }

    /// Starts to install a snapshot as a new generation. First deletes rows of an earlier attempt,
    /// which can take long.
    pub fn begin_install(
        &mut self,
        replica: ReplicaKey,
        generation: u32,
    ) -> Result<(), InstallError> {
        self.check()?;
        let Some(loaded) = self.replicas.get(&replica) else {
            return Err(InstallError::NotInProgress { replica, generation });
        };
        assert!(
            loaded.state.generation != generation,
            "{replica}: generation {generation} is already current"
        );
        let mut state = loaded.state.clone();
        self.clear(replica, generation)?;
        state.generation_highest = state.generation_highest.max(generation);
        let mut writer = RowWriter::default();
        put_dead(&mut writer, replica, generation);
        writer.put_state(replica, &state);
        self.write(writer.batch)?;
        self.replicas.get_mut(&replica).expect("just found").state = state;
        self.dead.insert((replica, generation));
        let incoming = Incoming::new(layout::data_prefix(replica, generation));
        self.installing
            .insert((replica, generation), Installation { incoming, batched_bytes: 0, load: None });
        Ok(())
    }

    /// Writes the rows of the next chunk. An invalid chunk or a full disk aborts the installation:
    /// once Raft has the whole snapshot, only a restart could undo it.
    pub fn install_rows(
        &mut self,
        replica: ReplicaKey,
        generation: u32,
        chunk: Bytes,
    ) -> Result<(), InstallError> {
        self.check()?;
        let mut installation = self
            .installing
            .remove(&(replica, generation))
            .ok_or(InstallError::NotInProgress { replica, generation })?;
        let Installation { incoming, batched_bytes, load } = &mut installation;
        let bytes = chunk.len();
        let rows = if self.store.has_room(bytes) {
            incoming.take(chunk)
        } else {
            Err(ChunkError::DiskFull)
        };
        let batch = rows.map_err(|source| InstallError::Refused { replica, source })?;
        if load.is_none() && *batched_bytes > BATCHED_BYTES_MAX {
            *load = self.store.begin_load();
        }
        if let Some(load) = load {
            self.check_loaded(replica, load.add(batch))?;
        } else {
            *batched_bytes += bytes;
            self.write(batch)?;
        }
        self.installing.insert((replica, generation), installation);
        Ok(())
    }

    fn check_loaded(
        &mut self,
        replica: ReplicaKey,
        result: Result<(), StoreError>,
    ) -> Result<(), InstallError> {
        if let Err(StoreError::DiskFull(_)) = result {
            return Err(InstallError::Refused { replica, source: ChunkError::DiskFull });
        }
        Ok(result.inspect_err(|_| self.failed = true)?)
    }

    /// Switches to the new generation and to the state of the snapshot, durably and in one batch.
    /// Returns the new state. An incomplete snapshot aborts the installation.
    pub fn finish_install(
        &mut self,
        replica: ReplicaKey,
        generation: u32,
        state: ReplicaState,
    ) -> Result<ReplicaState, InstallError> {
        self.check()?;
        let Installation { incoming, load, .. } = self
            .installing
            .remove(&(replica, generation))
            .ok_or(InstallError::NotInProgress { replica, generation })?;
        let refused = |source| InstallError::Refused { replica, source };
        incoming.check_complete(&state).map_err(refused)?;
        let loaded = self
            .replicas
            .get(&replica)
            .ok_or(InstallError::NotInProgress { replica, generation })?;
        let old = loaded.state.row_prefix(replica);
        // The replica has applied newer entries during the transfer. The snapshot would undo them.
        if state.applied.0 < loaded.state.applied.0 {
            return Err(refused(ChunkError::Stale {
                snapshot: state.applied.0,
                applied: loaded.state.applied.0,
            }));
        }
        let generation_highest = loaded.state.generation_highest;
        // Raft has accepted the snapshot, so a lack of space would now end the node.
        let space = self.store.copy_space();
        let is_near_floor =
            load.is_some() && space.usable < space.floor + CHECKPOINT_MARGIN_BYTES as u64;
        if is_near_floor || !self.store.has_room(CHECKPOINT_MARGIN_BYTES) {
            self.store.release_reserve();
        }
        if let Some(load) = load {
            self.check_loaded(replica, self.store.finish_load(load))?;
        }
        if !self.store.has_room(0) {
            return Err(refused(ChunkError::DiskFull));
        }
        let mut state = ReplicaState { generation, generation_highest, filed_under: None, ..state };
        let tables = read_tables(&self.store.view()?, replica, &mut state)?;
        let mut writer = RowWriter::default();
        writer.put_state(replica, &state);
        writer.batch.delete(Bytes::copy_from_slice(&layout::dead_key(replica, generation)));
        put_dead(&mut writer, old.under, old.generation);
        self.write(writer.batch)?;
        self.persist_switch()?;
        self.dead.remove(&(replica, generation));
        self.dead.insert((old.under, old.generation));
        // The scrub reads rows of the old generation.
        self.scrubs.remove(&replica);
        self.replicas.insert(replica, LoadedReplica::new(replica, state.clone(), tables));
        Ok(state)
    }

    fn persist_switch(&mut self) -> Result<(), StoreError> {
        planted_bug!(self.faults, SnapshotSwitchedBeforeDurable, return Ok(()));
        self.store.persist().inspect_err(|_| self.failed = true)
    }

    /// The rows written so far are deleted later.
    pub fn abort_install(&mut self, replica: ReplicaKey, generation: u32) {
        self.installing.remove(&(replica, generation));
    }

    /// Deletes up to `rows_max` rows of dead generations and returns whether to continue soon.
    /// Skips generations with damaged rows.
    pub fn sweep(&mut self, rows_max: usize) -> Result<bool, ApplyError> {
        self.check()?;
        let Some(generation) = self.next_to_sweep() else { return Ok(false) };
        // On a full disk, the deleted rows would otherwise fill the memory.
        if !self.drop_tables(generation)? || self.store.is_persist_due() {
            return Ok(true);
        }
        // The next regular sweep drops them. Until then, nothing needs a checkpoint.
        if self.store.ask_merge_for_tables(&layout::data_prefix(generation.0, generation.1)) {
            return Ok(false);
        }
        let resumed =
            self.sweep_from.take().filter(|(swept, _)| *swept == generation).map(|(_, from)| from);
        let (rows, done) = match self.rows_of(generation, resumed.as_deref(), rows_max) {
            // Nothing reads these rows. They stay until the store is replaced.
            Err(StoreError::Damaged(_)) => {
                self.unsweepable.insert(generation);
                return Ok(self.next_to_sweep().is_some());
            }
            rows => rows?,
        };
        let mut batch = WriteBatch::with_capacity(rows.len() + 1);
        let last = rows.last().cloned();

        for key in rows {
            batch.delete(key);
        }
        if done {
            batch.delete(Bytes::copy_from_slice(&layout::dead_key(generation.0, generation.1)));
            self.dead.remove(&generation);
        } else {
            self.sweep_from = last.map(|key| (generation, key));
        }
        self.write(batch)?;
        Ok(self.next_to_sweep().is_some())
    }

    /// Deletes most rows of a large generation without reading them. Returns false if that must
    /// wait for space, or for a checkpoint: until then, a crash would make it current again.
    fn drop_tables(
        &mut self,
        (replica, generation): (ReplicaKey, u32),
    ) -> Result<bool, ApplyError> {
        let prefix = layout::data_prefix(replica, generation);
        if !self.store.has_tables_within(&prefix) {
            return Ok(true);
        }
        if !self.store.is_durable(&layout::dead_key(replica, generation)) {
            // On a full disk, nothing else would give that checkpoint its space.
            if !self.store.has_room(CHECKPOINT_MARGIN_BYTES) {
                self.store.release_reserve();
            }
            return Ok(false);
        }
        match self.store.drop_tables_within(&prefix) {
            Err(StoreError::DiskFull(_)) => Ok(false),
            result => Ok(result.inspect_err(|_| self.failed = true).map(|()| true)?),
        }
    }

    fn next_to_sweep(&self) -> Option<(ReplicaKey, u32)> {
        let mut abandoned = self.dead.iter().filter(|dead| !self.installing.contains_key(dead));
        abandoned.find(|dead| !self.unsweepable.contains(dead)).copied()
    }

    /// Up to `count` row keys of a generation, and whether they are the last ones.
    fn rows_of(
        &self,
        generation: (ReplicaKey, u32),
        from: Option<&[u8]>,
        count: usize,
    ) -> Result<(Vec<Bytes>, bool), StoreError> {
        let prefix = layout::data_prefix(generation.0, generation.1);
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut has_room = true;
        let end = layout::prefix_end(&prefix);
        self.store.view()?.scan(from.unwrap_or(&prefix), &end, &mut |key, value| {
            rows.push(Bytes::copy_from_slice(key));
            bytes += value.len();
            has_room = rows.len() < count && bytes < SWEEP_BYTES;
            if has_room { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok((rows, has_room))
    }

    fn clear(&mut self, replica: ReplicaKey, generation: u32) -> Result<(), ApplyError> {
        self.drop_tables((replica, generation))?;
        loop {
            let (rows, _) = self.rows_of((replica, generation), None, CLEAR_ROWS)?;
            if rows.is_empty() {
                return Ok(());
            }
            let mut batch = WriteBatch::with_capacity(rows.len());
            for key in rows {
                batch.delete(key);
            }
            self.write(batch)?;
        }
    }

    fn write(&mut self, batch: WriteBatch) -> Result<(), ApplyError> {
        Ok(self.store.write(batch).inspect_err(|_| self.failed = true)?)
    }
}
