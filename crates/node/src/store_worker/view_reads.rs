//! Reads the views of snapshots and scrubs.
//!
//! The apply thread opens and closes these views. A scan thread reads their rows, so that writes
//! do not wait for the disk. The node requests the next step only after the result of the last.

use super::{StoreWorker, failed};
use crate::state_machine::SnapshotReader;
use crate::turn::event::{SnapshotRead, StoreEvent};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::{LogIndex, ReplicaKey};
use std::fmt;
use std::sync::{Arc, Mutex};

/// The first chunk of a snapshot is small, because the apply thread reads it.
const FIRST_CHUNK_BYTES: usize = 4 << 10;

pub(super) type SharedSnapshot<V> = Arc<Mutex<SnapshotReader<V>>>;

/// The result of a step, and the damage that it found.
type Outcome = (StoreEvent, Option<StoreEvent>);

/// The next step of a snapshot or a scrub. It can run on any thread.
pub struct ViewRead(Box<dyn FnOnce() -> Outcome + Send>);

impl ViewRead {
    fn event(step: impl FnOnce() -> Outcome + Send + 'static) -> StoreEvent {
        StoreEvent::ViewReady(ViewRead(Box::new(step)))
    }

    pub(super) fn run(self) -> Outcome {
        self.0()
    }
}

impl fmt::Debug for ViewRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ViewRead")
    }
}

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
        let (event, damage) =
            read_chunk(&mut reader, transfer, replica, bytes_max.min(FIRST_CHUNK_BYTES));
        self.damage = damage;
        self.sending.insert(transfer, Arc::new(Mutex::new(reader)));
        Ok(event)
    }

    pub(super) fn continue_snapshot(
        &self,
        transfer: u64,
        replica: ReplicaKey,
        bytes_max: usize,
    ) -> StoreEvent {
        let Some(reader) = self.sending.get(&transfer).cloned() else { return no_chunk(transfer) };
        ViewRead::event(move || {
            let mut reader = reader.lock().expect("a panic in a step ends the process");
            read_chunk(&mut reader, transfer, replica, bytes_max)
        })
    }

    pub(super) fn continue_scrub(
        &self,
        replica: ReplicaKey,
        index: LogIndex,
        bytes_max: u64,
    ) -> StoreEvent {
        let step = self.applier.scrub_step(replica, index, bytes_max);
        ViewRead::event(move || match step() {
            Ok(step) => (StoreEvent::Scrubbed { replica, index, step }, None),
            Err(error) => (failed(&error.into()), None),
        })
    }
}

fn read_chunk<V: StoreView>(
    reader: &mut SnapshotReader<V>,
    transfer: u64,
    replica: ReplicaKey,
    bytes_max: usize,
) -> Outcome {
    let bytes = match reader.next_chunk(bytes_max) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return (no_chunk(transfer), None),
        // Other replicas must not get damaged rows.
        Err(StoreError::Damaged(detail)) => {
            return (no_chunk(transfer), Some(StoreEvent::Damaged { replica, detail }));
        }
        Err(error) => return (failed(&error.into()), None),
    };
    let state = reader.state().clone();
    let chunk = SnapshotRead { group: replica.group, state, bytes, last: reader.is_finished() };
    (StoreEvent::SnapshotChunk { transfer, chunk: Some(Box::new(chunk)) }, None)
}

fn no_chunk(transfer: u64) -> StoreEvent {
    StoreEvent::SnapshotChunk { transfer, chunk: None }
}
