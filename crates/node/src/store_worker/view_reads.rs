//! Reads the views of snapshots and scrubs.
//!
//! The apply thread opens and closes these views. A scan thread reads their rows, so that writes
//! do not wait for the disk. The node requests the next step only after the result of the last.

use super::{StoreWorker, failed};
use crate::turn::event::StoreEvent;
use flotilla_protocol::copies::OldRows;
use flotilla_state_machine::{SnapshotRead, SnapshotReader, ViewRead};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{GroupId, LogIndex, ReplicaKey};
use std::sync::{Arc, Mutex};

/// The first chunk of a snapshot is small, because the apply thread reads it.
const FIRST_CHUNK_BYTES: usize = 4 << 10;

pub(super) type SharedSnapshot<V> = Arc<Mutex<SnapshotReader<V>>>;

/// The result of a step, and the damage that it found.
type Outcome = (StoreEvent, Option<StoreEvent>);

impl<S: StateStore> StoreWorker<S> {
    /// Opens a view and reads its first chunk. So the node learns the index of the snapshot before
    /// any later checkpoint, and keeps the entries after it.
    pub(super) fn open_snapshot(
        &mut self,
        transfer: u64,
        replica: ReplicaKey,
        bytes_max: usize,
    ) -> Result<StoreEvent, StoreError> {
        let Some(reader) = SnapshotReader::open(self.store().view()?, replica)? else {
            return Ok(no_chunk(transfer));
        };
        let mut reader = reader.with_faults(self.faults);
        let chunk = read_chunk(&mut reader, replica.group, bytes_max.min(FIRST_CHUNK_BYTES));
        let (event, damage) = outcome_of_chunk(transfer, replica, chunk);
        self.damage = damage;
        self.sending.insert(transfer, Arc::new(Mutex::new(reader)));
        Ok(event)
    }

    /// `None` if the replica has no readable state.
    pub(super) fn measure_rows(&self, key: ReplicaKey) -> Result<Option<OldRows>, StoreError> {
        let reader = match SnapshotReader::open(self.store().view()?, key) {
            Err(StoreError::Damaged(_)) => None,
            reader => reader?,
        };
        Ok(reader.map(|reader| OldRows { replica: key.replica, bytes: reader.size().likely_bytes }))
    }

    pub(super) fn continue_snapshot(
        &self,
        transfer: u64,
        replica: ReplicaKey,
        bytes_max: usize,
    ) -> StoreEvent {
        let Some(reader) = self.sending.get(&transfer).cloned() else { return no_chunk(transfer) };
        let read = Box::new(move || {
            let mut reader = reader.lock().expect("a panic in a step ends the process");
            read_chunk(&mut reader, replica.group, bytes_max)
        });
        StoreEvent::ViewReady(ViewRead::Snapshot { transfer, replica, read })
    }

    pub(super) fn continue_scrub(
        &self,
        replica: ReplicaKey,
        index: LogIndex,
        bytes_max: u64,
    ) -> StoreEvent {
        let read = Box::new(self.applier.scrub_step(replica, index, bytes_max));
        StoreEvent::ViewReady(ViewRead::Scrub { replica, index, read })
    }
}

pub(super) fn run(read: ViewRead) -> Outcome {
    match read {
        ViewRead::Snapshot { transfer, replica, read } => {
            outcome_of_chunk(transfer, replica, read())
        }
        ViewRead::Scrub { replica, index, read } => match read() {
            Ok(step) => (StoreEvent::Scrubbed { replica, index, step }, None),
            Err(error) => (failed(&error.into()), None),
        },
    }
}

fn read_chunk<V: StoreView>(
    reader: &mut SnapshotReader<V>,
    group: GroupId,
    bytes_max: usize,
) -> Result<Option<SnapshotRead>, StoreError> {
    let Some(bytes) = reader.next_chunk(bytes_max)? else { return Ok(None) };
    let state = reader.state().clone();
    Ok(Some(SnapshotRead { group, state, bytes, last: reader.is_finished(), size: reader.size() }))
}

fn outcome_of_chunk(
    transfer: u64,
    replica: ReplicaKey,
    chunk: Result<Option<SnapshotRead>, StoreError>,
) -> Outcome {
    match chunk {
        Ok(chunk) => (StoreEvent::SnapshotChunk { transfer, chunk: chunk.map(Box::new) }, None),
        // Other replicas must not get damaged rows.
        Err(StoreError::Damaged(detail)) => {
            (no_chunk(transfer), Some(StoreEvent::Damaged { replica, detail }))
        }
        Err(error) => (failed(&error.into()), None),
    }
}

fn no_chunk(transfer: u64) -> StoreEvent {
    StoreEvent::SnapshotChunk { transfer, chunk: None }
}
