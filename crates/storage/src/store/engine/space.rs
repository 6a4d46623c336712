//! How much of the free space merges may use.

use crate::disk::low_space::{is_low, reserve_of};
use crate::store::CopySpace;

const MIB: u64 = 1 << 20;

/// The file system of the store, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub(super) free: u64,
    /// Like `free`, with the blocks that the file system keeps for root if this process is root.
    /// Only the work that frees garbage uses them. If root has filled the disk, they are all that
    /// the release of the [`Reserve`](super::reserve::Reserve) brings.
    pub(super) usable: u64,
    pub(super) total: u64,
}

impl Space {
    /// Merges leave this much to the log and to checkpoints.
    pub(super) fn floor(self) -> u64 {
        (64 * MIB).min(self.total / 32)
    }

    /// What a copy that begins now leaves. On a full disk that is less than the floor, because a
    /// replica that lags learns of the deletes only from a copy.
    pub(super) fn floor_of_copy(self) -> u64 {
        (self.usable / 4).max(2 * MIB).min(self.floor())
    }

    pub(super) fn for_copy(self, reserve: u64) -> CopySpace {
        let Space { free, usable, total } = self;
        let kept_for_puts = reserve_of(total);
        CopySpace { free, usable, reserve, floor: self.floor(), kept_for_puts }
    }

    /// Slightly more than a node needs to accept puts.
    pub(super) fn needed_for_puts(self) -> u64 {
        (300 * MIB).min(self.total / 7)
    }

    pub(super) fn accepts_puts(self) -> bool {
        !is_low(self.free, self.total, false)
    }

    /// Whether a node that refuses puts accepts them again, if it gets so many more bytes.
    pub(super) fn resumes_puts(self, bytes: u64) -> bool {
        !is_low(self.free + bytes, self.total, true)
    }

    /// Whether so many more bytes, and the next file of the log, could end the puts.
    pub(super) fn lacks(self, bytes: u64) -> bool {
        self.free < self.needed_for_puts() + (bytes + 64 * MIB).min(self.total / 7)
    }
}
