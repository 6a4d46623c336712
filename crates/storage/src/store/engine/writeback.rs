//! Passes tables to the disk while they are written. Otherwise the sync at the end of a table would
//! block those of the Raft log, and its dirty pages would fill a container's memory.

use super::TABLES;
use crate::disk::{Disk, FileDisk};
use lsm_tree::{AnyTree, SequenceNumberCounter};
use std::path::PathBuf;

/// The disk writes each part of this size at once.
pub(super) const PART_BYTES: usize = 1 << 20;
/// The engine does not say which table a row goes to. A checkpoint and a compaction write at the
/// same time, so it is one of the newest few.
const NEWEST_TABLES: u64 = 4;

#[derive(Clone, Debug)]
pub(super) struct Writeback {
    directory: PathBuf,
    next_table: SequenceNumberCounter,
    unwritten_bytes: usize,
}

impl Writeback {
    pub(super) fn new(tree: &AnyTree) -> Writeback {
        let AnyTree::Standard(tree) = tree else { unreachable!("values are stored in tables") };
        Writeback {
            directory: tree.config.path.join(TABLES),
            next_table: tree.table_id_counter.clone(),
            unwritten_bytes: 0,
        }
    }

    pub(super) fn disk(&self) -> FileDisk {
        FileDisk::read_only(&self.directory)
    }

    /// Returns whether a part was passed to the disk.
    pub(super) fn add(&mut self, bytes: usize) -> bool {
        self.unwritten_bytes += bytes;
        if self.unwritten_bytes < PART_BYTES {
            return false;
        }
        self.unwritten_bytes = 0;
        let disk = self.disk();
        let end = self.next_table.get();
        for table in end.saturating_sub(NEWEST_TABLES)..end {
            // The table may be deleted already. The sync of the engine reports other errors.
            let _ = disk.open(&table.to_string()).and_then(|file| disk.start_writing(&file));
        }
        true
    }
}
