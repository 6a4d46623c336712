//! How much of the free space merges may use, and the space that the store keeps for a full disk.

use crate::disk::{Disk, DiskError, FileDisk};
use crate::store::CopySpace;

const MIB: u64 = 1 << 20;
const RESERVE_NAME: &str = "reserve";

/// The file system of the store, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub(super) free: u64,
    /// Like `free`, with the blocks that the file system keeps for root if this process is root.
    /// Only the work that frees garbage uses them. If root has filled the disk, they are all that
    /// the release of the [`Reserve`] brings.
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
        let kept_for_puts = (256 * MIB).min(total / 8);
        CopySpace { free, usable, reserve, floor: self.floor(), kept_for_puts }
    }

    /// Slightly more than a node needs to accept puts.
    pub(super) fn needed_for_puts(self) -> u64 {
        (300 * MIB).min(self.total / 7)
    }

    pub(super) fn accepts_puts(self) -> bool {
        self.free >= (256 * MIB).min(self.total / 8)
    }

    /// Whether a node that refuses puts accepts them again, if it gets so many more bytes.
    pub(super) fn resumes_puts(self, bytes: u64) -> bool {
        self.free + bytes >= (256 * MIB).min(self.total / 8) / 8 * 9
    }

    /// Whether so many more bytes, and the next file of the log, could end the puts.
    pub(super) fn lacks(self, bytes: u64) -> bool {
        self.free < self.needed_for_puts() + (bytes + 64 * MIB).min(self.total / 7)
    }
}

/// Space in a file without a name. Freeing garbage takes a checkpoint and a new table, so without
/// it, a disk that another program has filled would stay full.
#[derive(Default)]
pub(super) struct Reserve {
    file: Option<<FileDisk as Disk>::File>,
    pub(super) bytes: u64,
}

impl Reserve {
    /// Follows the size of the store, as far as the disk has space to spare.
    pub(super) fn adapt(
        &mut self,
        disk: &FileDisk,
        space: Space,
        store_bytes: u64,
        table_bytes: u64,
    ) {
        let desired = (store_bytes / 8).min(2 * table_bytes + 32 * MIB) / MIB * MIB;
        if desired < self.bytes / 2 {
            self.release();
        }
        // Not every file system can allocate space.
        if desired > self.bytes
            && !space.lacks(desired - self.bytes)
            && self.grow(disk, desired).is_err()
        {
            self.release();
        }
    }

    fn grow(&mut self, disk: &FileDisk, bytes: u64) -> Result<(), DiskError> {
        if self.file.is_none() {
            self.file = Some(disk.create(RESERVE_NAME)?);
            disk.remove(RESERVE_NAME)?;
        }
        self.bytes = bytes;
        disk.allocate(self.file.as_ref().expect("it was just created"), bytes)
    }

    pub(super) fn release(&mut self) {
        *self = Reserve::default();
    }
}
