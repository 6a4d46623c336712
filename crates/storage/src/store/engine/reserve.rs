//! The space that the store keeps for a full disk.

use super::output::PART_BYTES;
use super::space::Space;
use crate::disk::{Disk, DiskError, FileDisk};
use flotilla_types::Rng;

const MIB: u64 = 1 << 20;
const NAME: &str = "reserve";

type File = <FileDisk as Disk>::File;

/// Space in a file without a name. Freeing garbage takes a checkpoint and a new table, so without
/// it, a disk that another program has filled would stay full.
///
/// It ends with the process, because a start needs some space too, before the store is open.
#[derive(Default)]
pub(super) struct Reserve {
    file: Option<File>,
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
        if desired > self.bytes
            && !space.lacks(desired - self.bytes)
            && self.grow(disk, desired, FileDisk::allocate).is_err()
        {
            self.release();
        }
    }

    fn grow(
        &mut self,
        disk: &FileDisk,
        bytes: u64,
        allocate: impl FnOnce(&FileDisk, &File, u64) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        if self.file.is_none() {
            self.file = Some(disk.create(NAME)?);
            disk.remove(NAME)?;
        }
        let file = self.file.as_ref().expect("it was just created");
        // Some file systems cannot allocate space. ZFS reports success, and leaves a hole.
        let is_allocated =
            allocate(disk, file, bytes).is_ok() && disk.allocated_bytes(file)? >= bytes;
        if !is_allocated {
            write_noise(disk, file, self.bytes..bytes)?;
        }
        self.bytes = bytes;
        Ok(())
    }

    pub(super) fn release(&mut self) {
        *self = Reserve::default();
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
            let mut reserve = Reserve::default();
            for bytes in [MIB, 3 * MIB] {
                reserve.grow(&disk, bytes, allocate).expect("there is space");
                let file = reserve.file.as_ref().expect("it has grown");
                assert!(disk.allocated_bytes(file).expect("an open file") >= bytes);
                let mut content = vec![0; bytes as usize];
                disk.read_at(file, 0, &mut content).expect("an open file");
                let words = std::collections::BTreeSet::from_iter(content.chunks(8).step_by(512));
                assert!(!is_written || words.len() == content.len() / 4096, "blocks repeat");
            }
        }
    }
}
