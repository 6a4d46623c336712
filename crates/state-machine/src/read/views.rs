//! Steps of snapshots and scrubs. The apply thread prepares them, and any thread can run them.

use crate::{ReplicaState, ScrubStep};
use bytes::Bytes;
use flotilla_protocol::copies::CopySize;
use flotilla_storage::store::StoreError;
use flotilla_types::{GroupId, LogIndex, ReplicaKey};
use std::fmt;

/// Reads rows of a view. The closure hides the type of the store from the node.
type Read<T> = Box<dyn FnOnce() -> Result<T, StoreError> + Send>;

/// The next step of a snapshot or a scrub.
pub enum ViewRead {
    Snapshot { transfer: u64, replica: ReplicaKey, read: Read<Option<SnapshotRead>> },
    Scrub { replica: ReplicaKey, index: LogIndex, read: Read<ScrubStep> },
}

/// One chunk of an outgoing snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotRead {
    pub group: GroupId,
    /// The state at the snapshot's index.
    pub state: ReplicaState,
    /// Rows in the format of snapshot chunks.
    pub bytes: Bytes,
    pub last: bool,
    /// Of the whole snapshot.
    pub size: CopySize,
}

impl fmt::Debug for ViewRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ViewRead")
    }
}
