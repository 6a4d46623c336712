//! A directory of the real file system.
//!
//! Uses positioned writes and fdatasync. Direct I/O and io_uring were not faster in measurements:
//! the log writes once per sync, into allocated blocks, and waits for the device.

#![expect(
    clippy::disallowed_methods,
    reason = "the Raft log accesses files only through this type"
)]

use super::{Disk, DiskError, FileId, LOCK_NAME, quota};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, statvfs};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

static ZEROS: [u8; 128 << 10] = [0; 128 << 10];

#[derive(Clone, Debug)]
pub struct FileDisk {
    dir: PathBuf,
    is_read_only: bool,
}

/// An open file, with its path for error messages.
#[derive(Debug)]
pub struct DiskFile {
    file: File,
    path: PathBuf,
}

/// A locked file. Closing it would not release the lock while a child process is starting,
/// because that has a copy of each descriptor.
#[derive(Debug)]
pub struct FileLock(pub File);

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl FileDisk {
    /// The exact path. [`Disk::path`] is for messages: it replaces bytes that are not UTF-8.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates `dir` and its parents if they do not exist, and makes their names durable.
    pub fn open(dir: impl Into<PathBuf>) -> Result<FileDisk, DiskError> {
        let dir = dir.into();
        let failed = |attempted, path: &Path| {
            let path = path.display().to_string();
            move |source| DiskError::of(source, attempted, path, 0)
        };
        let missing: Vec<PathBuf> = dir
            .ancestors()
            .take_while(|a| !a.as_os_str().is_empty() && !a.exists())
            .map(Path::to_owned)
            .collect();
        fs::create_dir_all(&dir).map_err(failed("create directory", &dir))?;
        // If a power failure removes the name of a directory, its files are lost too. An existing
        // directory is also synced, because a killed process may have created it without a sync.
        let existing = missing.is_empty().then_some(&dir);
        for created in missing.iter().rev().chain(existing) {
            let parent =
                created.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
            sync_directory(parent).map_err(failed("sync directory", parent))?;
        }
        Ok(FileDisk { dir, is_read_only: false })
    }

    /// Opens `dir` without creating anything. All writes fail.
    pub fn read_only(dir: impl Into<PathBuf>) -> FileDisk {
        FileDisk { dir: dir.into(), is_read_only: true }
    }

    /// The bytes that this process may still write to the file system, and its size. `None` if the
    /// file system does not report them. Both respect a [`quota`], once it is known.
    pub fn space(&self) -> Option<(u64, u64)> {
        let found = statvfs(&self.dir).ok()?;
        let free = found.f_bavail * found.f_frsize;
        let total = found.f_blocks * found.f_frsize;
        let Some(quota) = quota::known() else { return Some((free, total)) };
        Some((free.min(quota.free_bytes), total.min(quota.limit_bytes())))
    }

    /// The free bytes with those that the file system keeps for root. `None` for any other user,
    /// and under a quota.
    pub(crate) fn space_of_root(&self) -> Option<u64> {
        /// ext4 counts up to so many bytes as free that not even root gets.
        const UNUSABLE_BYTES: u64 = 16 << 20;
        static IS_ROOT: LazyLock<bool> = LazyLock::new(is_root_of_machine);
        if !*IS_ROOT || quota::known().is_some() {
            return None;
        }
        let found = statvfs(&self.dir).ok()?;
        Some((found.f_bfree * found.f_frsize).saturating_sub(UNUSABLE_BYTES))
    }

    /// Lets the disk write what is only in memory, and waits for the part that it was writing. This
    /// is not a sync: the content may still be lost.
    #[allow(unsafe_code, reason = "std can only sync a file")]
    pub fn start_writing(&self, file: &DiskFile) -> Result<(), DiskError> {
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
        // SAFETY: the call uses no memory. An offset and a length of 0 mean the whole file.
        let result = unsafe { libc::sync_file_range(file.file.as_raw_fd(), 0, 0, flags) };
        file.on(if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }, "write", 0)
    }

    /// Gives a file this much space, without writing to it.
    pub(crate) fn allocate(&self, file: &DiskFile, bytes: u64) -> Result<(), DiskError> {
        let result = fallocate(&file.file, FallocateFlags::empty(), 0, bytes);
        file.on(result.map_err(Into::into), "grow", 0)
    }

    /// The space that a file really takes.
    pub(crate) fn allocated_bytes(&self, file: &DiskFile) -> Result<u64, DiskError> {
        let metadata = file.on(file.file.metadata(), "inspect", 0)?;
        Ok(std::os::unix::fs::MetadataExt::blocks(&metadata) * 512)
    }

    fn opened(
        &self,
        options: &OpenOptions,
        name: &str,
        attempted: &'static str,
    ) -> Result<DiskFile, DiskError> {
        let path = self.dir.join(name);
        match options.open(&path) {
            Ok(file) => Ok(DiskFile { file, path }),
            Err(source) => Err(DiskError::of(source, attempted, path.display().to_string(), 0)),
        }
    }

    fn on_name(
        &self,
        result: std::io::Result<()>,
        attempted: &'static str,
        name: &str,
    ) -> Result<(), DiskError> {
        result.map_err(|source| DiskError::of(source, attempted, self.path(name), 0))
    }
}

impl DiskFile {
    fn on<T>(
        &self,
        result: std::io::Result<T>,
        attempted: &'static str,
        offset: u64,
    ) -> Result<T, DiskError> {
        result.map_err(|source| {
            DiskError::of(source, attempted, self.path.display().to_string(), offset)
        })
    }
}

/// Root in a rootless container is another user to the file system.
fn is_root_of_machine() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    let map = std::fs::read_to_string("/proc/self/uid_map");
    is_root && map.map_or(true, |map| map.split_whitespace().take(2).eq(["0", "0"]))
}

impl Disk for FileDisk {
    type File = DiskFile;
    type Lock = FileLock;

    /// Uses flock, which the operating system releases when the process ends.
    fn lock(&self) -> Result<FileLock, DiskError> {
        let mut options = OpenOptions::new();
        // A reader uses the existing lock file: flock does not need write access.
        options.read(true).write(!self.is_read_only).create(!self.is_read_only).truncate(false);
        let lock = self.opened(&options, LOCK_NAME, "open lock file")?;
        match lock.file.try_lock() {
            Ok(()) => Ok(FileLock(lock.file)),
            Err(TryLockError::WouldBlock) => Err(DiskError::Locked { path: self.path(LOCK_NAME) }),
            Err(TryLockError::Error(source)) => {
                lock.on(Err(source), "lock", 0).map(|()| unreachable!("an error stays one"))
            }
        }
    }

    fn file_id(&self, file: &DiskFile) -> Result<FileId, DiskError> {
        let metadata = file.on(file.file.metadata(), "inspect", 0)?;
        let birth = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let birth_nanos = birth.and_then(|birth| u64::try_from(birth.as_nanos()).ok());
        Ok(FileId { inode: metadata.ino(), birth_nanos })
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let read = || -> std::io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in fs::read_dir(&self.dir)? {
                // All our names are UTF-8.
                names.extend(entry?.file_name().into_string().ok());
            }
            names.sort_by(Ord::cmp);
            Ok(names)
        };
        read().map_err(|source| {
            DiskError::of(source, "list directory", self.dir.display().to_string(), 0)
        })
    }

    fn open(&self, name: &str) -> Result<DiskFile, DiskError> {
        self.opened(OpenOptions::new().read(true).write(!self.is_read_only), name, "open")
    }

    fn create(&self, name: &str) -> Result<DiskFile, DiskError> {
        self.opened(
            OpenOptions::new().read(true).write(true).create(true).truncate(true),
            name,
            "create",
        )
    }

    fn len(&self, file: &DiskFile) -> Result<u64, DiskError> {
        file.on(file.file.metadata(), "measure", 0).map(|metadata| metadata.len())
    }

    fn read_at(&self, file: &DiskFile, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        file.on(file.file.read_exact_at(into, offset), "read", offset)
    }

    fn write_at(&self, file: &DiskFile, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        file.on(file.file.write_all_at(bytes, offset), "write", offset)
    }

    fn zero_fill(&self, file: &DiskFile, offset: u64, length: u64) -> Result<(), DiskError> {
        let end = offset + length;
        let mut at = offset;
        while at < end {
            let count = (end - at).min(ZEROS.len() as u64);
            file.on(file.file.write_all_at(&ZEROS[..count as usize], at), "zero-fill", at)?;
            at += count;
        }
        Ok(())
    }

    fn sync_data(&self, file: &DiskFile) -> Result<(), DiskError> {
        file.on(file.file.sync_data(), "sync", 0)
    }

    fn evict(&self, file: &DiskFile, end: u64) {
        // A length of 0 would mean the whole file.
        if let Some(length) = NonZeroU64::new(end) {
            let _ = fadvise(&file.file, 0, Some(length), Advice::DontNeed);
        }
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        sync_directory(&self.dir).map_err(|source| {
            DiskError::of(source, "sync directory", self.dir.display().to_string(), 0)
        })
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.on_name(fs::rename(self.dir.join(from), self.dir.join(to)), "rename", from)
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.on_name(fs::remove_file(self.dir.join(name)), "remove", name)
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}

/// Makes the names in a directory durable.
///
/// # Errors
/// Of the kind `Unsupported` if the file system cannot do that, as some shared folders.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all().map_err(|error| match error.kind() {
        ErrorKind::InvalidInput | ErrorKind::Unsupported => {
            let message = format!(
                "the file system of {} cannot sync directories, so a crash could lose files: use \
                 another file system, such as ext4 or XFS; the system reports: {error}",
                path.display()
            );
            io::Error::new(ErrorKind::Unsupported, message)
        }
        _ => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn lock_ends_although_its_descriptor_has_a_copy() {
        let directory = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(directory.path()).unwrap();
        let lock = disk.lock().unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        assert_matches!(disk.lock(), Err(DiskError::Locked { .. }));
        drop(lock);
        disk.lock().unwrap();
    }
}
