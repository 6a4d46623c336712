//! The size of a snapshot, and the copies that do not fit on a disk.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{GroupId, ReplicaId};

/// The disk space that the rows of a replica need. Only a copy shows how well they compress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CopySize {
    /// A lower bound.
    pub least_bytes: u64,
    pub likely_bytes: u64,
}

/// A copy of a shard that a node refuses for lack of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct WaitingCopy {
    pub group: GroupId,
    pub missing_bytes: u64,
    pub old_rows: Option<OldRows>,
}

/// The rows of an outdated or a replaced replica, which a copy on the same node would supersede.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct OldRows {
    pub replica: ReplicaId,
    /// On the disk.
    pub bytes: u64,
}

impl WaitingCopy {
    /// The replica without whose rows the copy would fit.
    pub fn obstacle(&self) -> Option<ReplicaId> {
        let old = self.old_rows?;
        (old.bytes >= self.missing_bytes).then_some(old.replica)
    }
}
