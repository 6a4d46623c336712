//! Access to one directory of files: [`FileDisk`] is a real one, and [`SimulatedDisk`] loses
//! unsynced data in a crash and fails on demand.
//!
//! Users of a [`Disk`] may assume only this:
//! - Written bytes are durable when `sync_data` of their file has returned.
//! - A created, renamed or removed name is durable when `sync_dir` has returned.
//! - Before that, each sector of 512 bytes may have its old or any later content, independently of
//!   other sectors.
//! - If a write of whole sectors fails, each of them is written completely or not at all.
//!
//! Files cannot be appended to, truncated or mapped. The log writes into files that already have
//! their full size, so a sync has no metadata to write.

mod file_disk;
mod known_files;
pub mod low_space;
pub mod quota;
mod simulated;
mod simulated_content;

pub use file_disk::{FileDisk, FileLock, sync_directory};
pub use known_files::{KnownFiles, LostFile};
pub use simulated::{SectorFault, SimulatedDisk};

use std::io;

/// The file that [`Disk::lock`] may create.
pub(crate) const LOCK_NAME: &str = "LOCK";

/// The unit that a disk writes atomically.
pub(crate) const SECTOR_BYTES: usize = 512;

/// Distinguishes a file from its copies. Renaming or overwriting the file does not change it, and
/// neither does restoring an image of its whole file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileId {
    pub inode: u64,
    /// Since 1970. `None` if the system does not report it.
    pub birth_nanos: Option<u64>,
}

impl FileId {
    /// Whether both may be of the same file. Birth times count only if both are known.
    pub fn matches(self, other: FileId) -> bool {
        let births = self.birth_nanos.zip(other.birth_nanos);
        self.inode == other.inode && births.is_none_or(|(ours, theirs)| ours == theirs)
    }
}

/// A directory of files. Handles stay valid when their file is renamed.
pub trait Disk {
    type File;
    /// Dropping it unlocks the directory.
    type Lock;

    /// Locks the directory. Fails with [`DiskError::Locked`] if another process has locked it.
    fn lock(&self) -> Result<Self::Lock, DiskError>;
    fn file_id(&self, file: &Self::File) -> Result<FileId, DiskError>;
    /// The names in the directory, sorted.
    fn list(&self) -> Result<Vec<String>, DiskError>;
    fn open(&self, name: &str) -> Result<Self::File, DiskError>;
    /// Creates an empty file, or empties an existing one.
    fn create(&self, name: &str) -> Result<Self::File, DiskError>;
    fn len(&self, file: &Self::File) -> Result<u64, DiskError>;
    /// Fills `into`. Fails if the file is too short.
    fn read_at(&self, file: &Self::File, offset: u64, into: &mut [u8]) -> Result<(), DiskError>;
    /// Writes all of `bytes`. After an error, any part of them may be written.
    fn write_at(&self, file: &Self::File, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Writes zeros, which allocates the blocks. Later writes then change no metadata.
    fn zero_fill(&self, file: &Self::File, offset: u64, length: u64) -> Result<(), DiskError>;
    /// Makes all writes to the file durable. After an error, the content is unknown: do not retry.
    fn sync_data(&self, file: &Self::File) -> Result<(), DiskError>;
    /// Announces the next [`Disk::sync_data`] of this open file. That sync need not cover later
    /// writes, nor earlier ones that a running sync of another open file covers.
    fn begin_sync(&self, _file: &Self::File) {}
    /// A hint that the synced bytes before `end` will not be read soon, and need not stay in the
    /// page cache.
    fn evict(&self, _file: &Self::File, _end: u64) {}
    /// Makes all changes of names durable.
    fn sync_dir(&self) -> Result<(), DiskError>;
    /// Replaces a file that has the name `to`.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    fn remove(&self, name: &str) -> Result<(), DiskError>;
    /// The path of a file, for messages.
    fn path(&self, name: &str) -> String;
}

/// `attempted` is the operation that failed, such as "write".
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// Also if a quota is exceeded.
    #[error("cannot {attempted} {path}: the disk is full")]
    Full { attempted: &'static str, path: String },
    #[error("cannot {attempted} {path}: the file system is read-only")]
    ReadOnly { attempted: &'static str, path: String },
    #[error(
        "cannot {attempted} {path}: permission denied; the data directory must belong to the user \
         of this process"
    )]
    Permission { attempted: &'static str, path: String },
    #[error("{path} is in use by another process")]
    Locked { path: String },
    /// Any other error, mostly of a failing device.
    #[error("cannot {attempted} {path} at byte {offset}")]
    Io {
        attempted: &'static str,
        path: String,
        /// 0 if the operation has no offset.
        offset: u64,
        #[source]
        source: io::Error,
    },
}

impl DiskError {
    /// Whether the file itself is missing, too short or unreadable. Otherwise the cause is
    /// something else, such as permissions.
    pub fn is_damage(&self) -> bool {
        const EIO: i32 = 5;
        const BAD_MESSAGE: i32 = 74;
        const NEEDS_CLEANING: i32 = 117;
        match self {
            DiskError::Io { source, .. } if source.kind() != io::ErrorKind::Unsupported => {
                source.kind() == io::ErrorKind::NotFound
                    || source
                        .raw_os_error()
                        .is_none_or(|code| [EIO, BAD_MESSAGE, NEEDS_CLEANING].contains(&code))
            }
            _ => false,
        }
    }

    fn of(source: io::Error, attempted: &'static str, path: String, offset: u64) -> DiskError {
        match source.kind() {
            _ if quota::note_if_full(&source) => DiskError::Full { attempted, path },
            io::ErrorKind::ReadOnlyFilesystem => DiskError::ReadOnly { attempted, path },
            io::ErrorKind::PermissionDenied => DiskError::Permission { attempted, path },
            _ => DiskError::Io { attempted, path, offset, source },
        }
    }
}
