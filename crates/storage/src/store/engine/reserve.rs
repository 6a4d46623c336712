//! The space that the store keeps for a full disk.

use super::lock;
use super::output::PART_BYTES;
use super::space::Space;
use crate::disk::{Disk, DiskError, FileDisk, quota};
use flotilla_types::Rng;
use std::sync::{Arc, Mutex};

const MIB: u64 = 1 << 20;
const NAME: &str = "reserve";
/// If the space must be written, each step of the merges adds this much: writes may wait for them.
const WRITTEN_BYTES_MAX: u64 = 4 * MIB;

type File = <FileDisk as Disk>::File;

/// Space in a file without a name. Freeing garbage takes a checkpoint and a new table, so without
/// it, a disk that another program has filled would stay full.
///
/// It ends with the process, because a start needs some space too, before the store is open.
#[derive(Default)]
pub(super) struct Reserve(Mutex<Option<Held>>);

/// The loop of the node takes the lock too, so the file grows outside of it.
#[derive(Clone)]
struct Held {
    file: Arc<File>,
    bytes: u64,
}

impl Reserve {
    pub(super) fn bytes(&self) -> u64 {
        lock(&self.0).as_ref().map_or(0, |held| held.bytes)
    }

    /// Follows the size of the store, as far as the disk has space to spare.
    pub(super) fn adapt(&self, disk: &FileDisk, space: Space, store_bytes: u64, table_bytes: u64) {
        let desired = (store_bytes / 8).min(2 * table_bytes + 32 * MIB) / MIB * MIB;
        if desired < self.bytes() / 2 {
            self.release();
        }
        let missing = desired.saturating_sub(self.bytes());
        if missing > 0
            && !space.lacks(missing)
            && self.grow(disk, desired, FileDisk::allocate).is_err()
        {
            self.release();
        }
    }

    fn grow(
        &self,
        disk: &FileDisk,
        desired: u64,
        allocate: impl FnOnce(&FileDisk, &File, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let held = lock(&self.0).clone();
        let Held { file, bytes: old_bytes } = held.map_or_else(|| self.create(disk), Ok)?;
        // Some file systems cannot allocate space. ZFS reports success, and leaves a hole.
        let is_allocated =
            allocate(disk, &file, desired).is_ok() && disk.allocated_bytes(&file)? >= desired;
        let mut bytes = desired;
        if !is_allocated {
            bytes = desired.min(old_bytes + WRITTEN_BYTES_MAX);
            write_noise(disk, &file, old_bytes..bytes)?;
        }
        // It may have been released meanwhile.
        if let Some(held) = lock(&self.0).as_mut().filter(|held| Arc::ptr_eq(&held.file, &file)) {
            held.bytes = bytes;
            quota::note_reserve(bytes);
        }
        Ok(())
    }

    fn create(&self, disk: &FileDisk) -> Result<Held, DiskError> {
        let held = Held { file: Arc::new(disk.create(NAME)?), bytes: 0 };
        disk.remove(NAME)?;
        *lock(&self.0) = Some(held.clone());
        Ok(held)
    }

    pub(super) fn release(&self) {
        let mut held = lock(&self.0);
        *held = None;
        quota::note_reserve(0);
    }
}

/// No file system can compress these bytes, or find them twice.
fn write_noise(disk: &FileDisk, file: &File, range: std::ops::Range<u64>) -> Result<(), DiskError> {
    let mut rng = Rng::new(range.start ^ u64::from(std::process::id()) << 32);
    for offset in range.step_by(PART_BYTES as usize) {
        let words = (0..PART_BYTES / 8).map(|_| rng.next_u64().to_le_bytes());
        disk.write_at(file, offset, Vec::from_iter(words).as_flattened())?;
        // The sync at the end reports errors.
        let _ = disk.start_writing(file);
    }
    disk.sync_data(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_takes_its_space_whatever_the_file_system_answers() {
        type Allocate = fn(&FileDisk, &File, u64) -> Result<(), DiskError>;
        let leaves_hole: Allocate = |disk, file, bytes| disk.write_at(file, bytes - 1, &[0]);
        let refuses: Allocate = |disk, _, _| disk.remove("no such file");
        for (allocate, is_written) in
            [(leaves_hole, true), (refuses, true), (FileDisk::allocate, false)]
        {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let disk = FileDisk::open(directory.path()).expect("it exists");
            let reserve = Reserve::default();
            for bytes in [MIB, 3 * MIB] {
                reserve.grow(&disk, bytes, allocate).expect("there is space");
                let file = &lock(&reserve.0).clone().expect("it has grown").file;
                assert!(disk.allocated_bytes(file).expect("an open file") >= bytes);
                let mut content = vec![0; bytes as usize];
                disk.read_at(file, 0, &mut content).expect("an open file");
                let words = std::collections::BTreeSet::from_iter(content.chunks(8).step_by(512));
                assert!(!is_written || words.len() == content.len() / 4096, "blocks repeat");
            }
        }
    }

    #[test]
    fn reserve_is_written_in_small_steps_that_do_not_hold_up_its_release() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let disk = FileDisk::open(directory.path()).expect("it exists");
        let reserve = Reserve::default();
        reserve.grow(&disk, 160 * MIB, |_, _, _| Ok(())).expect("there is space");
        assert_eq!(reserve.bytes(), WRITTEN_BYTES_MAX);
        let release_meanwhile = |_: &FileDisk, _: &File, _| {
            assert!(reserve.0.try_lock().is_ok());
            reserve.release();
            Ok(())
        };
        reserve.grow(&disk, 160 * MIB, release_meanwhile).expect("there is space");
        assert_eq!(reserve.bytes(), 0);
    }
}
