//! Watches the free space on the file system of the data directory. Below a reserve, the node
//! refuses most writes, so that deletes, compactions and restarts still work.

use crate::disk_quota;
use flotilla_node::MemoryBudget;
use flotilla_storage::disk::low_space::{is_low, reserve_of};
use flotilla_storage::disk::{FileDisk, quota};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

#[derive(Debug)]
pub struct DiskSpace {
    path: PathBuf,
    is_low: bool,
    found: Option<Space>,
    quota_thread: Option<JoinHandle<()>>,
}

/// The space on a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// Bytes that this process may still write.
    pub free: u64,
    pub total: u64,
    pub is_low: bool,
}

impl Space {
    /// Whether only deletes may continue. The removal of an item writes a whole page, which needs
    /// space until a compaction, or memory while checkpoints fail. `row_bytes` is that memory.
    pub fn is_reserve_spent(&self, row_bytes: u64, memory: &MemoryBudget) -> bool {
        let lacks_space = self.free < reserve_of(self.total) / 16;
        self.is_low && (lacks_space || row_bytes > memory.row_bytes() as u64)
    }
}

impl DiskSpace {
    /// Watches the file system of `path`. Its space counts as sufficient until the first check.
    pub fn of(path: &Path) -> DiskSpace {
        DiskSpace { path: path.to_owned(), is_low: false, found: None, quota_thread: None }
    }

    /// Checks the free space. Returns whether it is low if this changed.
    pub fn check(&mut self) -> Option<bool> {
        self.follow_quota();
        // If the file system does not report its space, writes may fail later.
        let (free, total) = FileDisk::read_only(&self.path).space()?;
        let is_low = is_low(free, total, self.is_low);
        let has_changed = is_low != self.is_low;
        self.is_low = is_low;
        self.found = Some(Space { free, total, is_low });
        has_changed.then_some(is_low)
    }

    fn follow_quota(&mut self) {
        let is_idle = self.quota_thread.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle && quota::take_refusal() {
            let path = self.path.clone();
            let thread = thread::Builder::new().name("quota".to_owned());
            // If it does not start, the next refusal is another chance.
            self.quota_thread = thread.spawn(move || disk_quota::follow(&path)).ok();
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The result of the last check.
    pub fn found(&self) -> Option<Space> {
        self.found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removals_need_some_space_and_memory() {
        let memory = MemoryBudget::of(1 << 30);
        let low = Space { free: 16 << 20, total: 100 << 30, is_low: true };
        assert!(!low.is_reserve_spent(0, &memory));
        assert!(low.is_reserve_spent(1 << 30, &memory));
        assert!(Space { free: 15 << 20, ..low }.is_reserve_spent(0, &memory));
        assert!(!Space { free: 1 << 30, is_low: false, ..low }.is_reserve_spent(1 << 30, &memory));
    }

    #[test]
    fn real_file_system_is_measured() {
        let mut space = DiskSpace::of(&std::env::temp_dir());
        space.check();
        let Space { free, total, .. } = space.found().expect("the directory exists");
        assert!(free <= total && total > 0);
        let mut absent = DiskSpace::of(Path::new("/no/such/folder"));
        assert_eq!(absent.check(), None);
    }
}
