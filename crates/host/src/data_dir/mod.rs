//! The data directory: its format, its files and its owner.
//!
//! ```text
//! DIR/flotilla-data   one line with the format; written before all other files
//! DIR/node-key        the private key by which other nodes know this one
//! DIR/local-token     for commands on this machine, if the node has no runtime directory
//! DIR/remembered.toml the addresses of the last start
//! DIR/declared.json   which users and limits the last `redis-server` has declared
//! DIR/log/            the Raft log, with the node's identity; its LOCK excludes a second process
//! DIR/store/          the state store
//! DIR/superseded      the cluster has used another copy of the directory; the node does not start
//! DIR/store-suspect   reason of the last store error; the next start verifies the whole store
//! DIR/store-damaged/  damaged stores, until all their replicas are replaced
//! DIR/store-kept/     the same, after a recovery from a lost quorum; an operator deletes it
//! DIR/converting/     new files, while a directory of release 0.1 is converted
//! DIR/release-0.1/    the directory as it was before; an operator deletes it
//! ```

mod conversion;
mod damaged_store;

pub use conversion::CONVERTED_FORMAT;
pub use damaged_store::StoreFailure;

use flotilla_protocol::request::Formats;
use flotilla_storage::disk::{FileLock, sync_directory};
use rustix::fs::Mode;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

const MARKER: &str = "flotilla-data";
const MARKER_START: &str = "flotilla data-dir, format ";
/// They contain data or secrets.
const PRIVATE_ENTRIES: [&str; 8] = [
    "node-key",
    "local-token",
    "log",
    "store",
    "store-damaged",
    "store-kept",
    "converting",
    "release-0.1",
];

/// A data directory of this program.
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
    format: u32,
}

/// Why a directory cannot be used: one line with the next step.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("{0} is not empty and is not a Flotilla data directory: use a new or empty directory")]
    Foreign(String),
    #[error(
        "data directory {path} has format {found}, and this release supports formats 1 to {}: \
         run the release that wrote it, or a later one",
        supported.max
    )]
    OtherFormat { path: String, found: u32, supported: Formats },
    #[error("data directory {0} is in use by another process: each node needs its own")]
    InUse(String),
    #[error(
        "{0} is damaged: expected one line, such as \"{MARKER_START}2\"; copy it from another node"
    )]
    Damaged(String),
    #[error("{0} is missing: copy it from another node, or from a backup of the directory")]
    NoMarker(String),
    #[error("cannot {attempted} {path}: {}", advice(error))]
    Io {
        attempted: &'static str,
        path: String,
        /// Not named `source`: the message contains it.
        error: io::Error,
    },
}

impl DataDir {
    /// Opens a data directory, or creates it with the format `new`.
    ///
    /// # Errors
    /// If the directory has other content, a format that is not supported, or cannot be used.
    pub fn open(path: &Path, supported: Formats, new: u32) -> Result<DataDir, DataDirError> {
        let data_dir = DataDir::find(path, supported, new)?;
        data_dir.prepare()?;
        Ok(data_dir)
    }

    /// Like [`DataDir::open`], but creates and changes nothing.
    ///
    /// # Errors
    /// If the directory has other content, a format that is not supported, or cannot be read.
    pub fn find(path: &Path, supported: Formats, new: u32) -> Result<DataDir, DataDirError> {
        let marker = path.join(MARKER);
        let format = match fs::read(&marker) {
            Ok(text) => {
                let found = DataDir::parse_marker(&text)
                    .ok_or_else(|| DataDirError::Damaged(marker.display().to_string()))?;
                if !(1..=supported.max).contains(&found) {
                    return Err(DataDirError::OtherFormat {
                        path: path.display().to_string(),
                        found,
                        supported,
                    });
                }
                found
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if path.join("log/LOCK").exists() && path.join("store").exists() {
                    return Err(DataDirError::NoMarker(marker.display().to_string()));
                }
                check_empty(path)?;
                new
            }
            Err(error) => return Err(failed("read", &marker)(error)),
        };
        Ok(DataDir { path: path.to_owned(), format })
    }

    /// Excludes other starts until the file is dropped. Unlike the lock of the log, this one needs
    /// no file, and stays in place while a conversion replaces the log.
    pub fn lock_start(path: &Path) -> Result<FileLock, DataDirError> {
        fs::create_dir_all(path).map_err(failed("create the data directory", path))?;
        let directory = File::open(path).map_err(failed("open the data directory", path))?;
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) => Err(DataDirError::InUse(path.display().to_string())),
            // Some network file systems lock only files.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(FileLock(directory)),
        }
    }

    /// Marks a new directory, and makes the directory private.
    pub fn prepare(&self) -> Result<(), DataDirError> {
        let path = &self.path;
        fs::create_dir_all(path).map_err(failed("create the data directory", path))?;
        let marker = DataDir::marker(path);
        if !marker.exists() {
            sync_parents(path)
                .and_then(|()| write_durably(path, &marker, marker_text(self.format).as_bytes()))
                .map_err(failed("write", &marker))?;
        }
        // It has all keys, and the private key of the cluster's authority. A mounted volume may
        // have another owner.
        let is_public = || fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o001 != 0);
        if fs::set_permissions(path, Permissions::from_mode(0o700)).is_err() && is_public() {
            rustix::process::umask(Mode::RWXG | Mode::RWXO);
            close_private_entries(path)?;
        }
        Ok(())
    }

    /// Deletes the log and the store of a stopped node. It can then join a cluster at `format`.
    pub fn clear(self, format: u32) -> Result<(), DataDirError> {
        for directory in [self.store(), self.log()] {
            fs::remove_dir_all(&directory).map_err(failed("remove", &directory))?;
        }
        DataDir { format: 0, ..self }.raise_format(format)
    }

    /// The highest format that the node may use in the directory.
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Allows formats up to `format`. Releases that do not support it refuse to start here from now
    /// on.
    ///
    /// # Errors
    /// If the marker file cannot be written.
    pub fn raise_format(&mut self, format: u32) -> Result<(), DataDirError> {
        if self.format < format {
            let marker = DataDir::marker(&self.path);
            write_durably(&self.path, &marker, marker_text(format).as_bytes())
                .map_err(failed("write", &marker))?;
            self.format = format;
        }
        Ok(())
    }

    /// The path of the marker file.
    pub fn marker(path: &Path) -> PathBuf {
        path.join(MARKER)
    }

    pub fn key_file(path: &Path) -> PathBuf {
        path.join("node-key")
    }

    pub fn local_token_file(path: &Path) -> PathBuf {
        path.join("local-token")
    }

    pub fn declared_file(path: &Path) -> PathBuf {
        path.join("declared.json")
    }

    pub fn remembered_file(path: &Path) -> PathBuf {
        path.join("remembered.toml")
    }

    /// The format in the marker file; `None` if the file is damaged.
    pub fn parse_marker(text: &[u8]) -> Option<u32> {
        std::str::from_utf8(text).ok()?.strip_suffix('\n')?.strip_prefix(MARKER_START)?.parse().ok()
    }

    /// The directory of the Raft log.
    pub fn log(&self) -> PathBuf {
        self.place_of("log")
    }

    /// The directory of the state store.
    pub fn store(&self) -> PathBuf {
        self.place_of("store")
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// For a directory that other users can enter, such as the volume of the container image. A copy
/// or a restore of its files may have opened them.
fn close_private_entries(directory: &Path) -> Result<(), DataDirError> {
    for path in PRIVATE_ENTRIES.map(|name| directory.join(name)) {
        let close = || {
            let mode = fs::metadata(&path)?.mode();
            let closed = mode & !Mode::RWXO.bits();
            if closed == mode {
                return Ok(());
            }
            fs::set_permissions(&path, Permissions::from_mode(closed))
        };
        ignore_absent(close()).map_err(failed("keep other users out of", &path))?;
    }
    Ok(())
}

/// Refuses a directory with files of another program.
fn check_empty(path: &Path) -> Result<(), DataDirError> {
    if !path.exists() {
        return Ok(());
    }
    let entries = fs::read_dir(path).map_err(failed("list the data directory", path))?;
    for entry in entries.flatten() {
        // An interrupted start may have left a temporary marker. A new volume has `lost+found`.
        let is_marker = entry.path() == temporary(&DataDir::marker(path));
        if !is_marker && entry.file_name() != "lost+found" {
            return Err(DataDirError::Foreign(path.display().to_string()));
        }
    }
    Ok(())
}

fn ignore_absent(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

fn marker_text(format: u32) -> String {
    format!("{MARKER_START}{format}\n")
}

fn failed(attempted: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.display().to_string();
    move |error| DataDirError::Io { attempted, path, error }
}

fn temporary(marker: &Path) -> PathBuf {
    marker.with_extension("new")
}

/// Syncs the names of `path` and of the directories above it, up to the mount point. This process
/// or a killed one may have created them.
///
/// It begins with `path` itself, so that a file system that cannot sync it gets no file.
fn sync_parents(path: &Path) -> io::Result<()> {
    let path = path.canonicalize()?;
    let device = path.metadata()?.dev();
    for directory in path.ancestors() {
        if directory.metadata()?.dev() != device {
            break;
        }
        match sync_directory(directory) {
            // Another user created this directory and its entries.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Creates a file of the directory atomically.
pub fn write_durably(directory: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = temporary(path);
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_directory(directory)
}

fn advice(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::PermissionDenied => "permission denied; the data directory must belong to the \
                                        user of this process"
            .to_owned(),
        ErrorKind::ReadOnlyFilesystem => "the file system is read-only; mount it for writing, or \
                                          use another data directory"
            .to_owned(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "the disk is full; free some space and start again".to_owned()
        }
        ErrorKind::NotADirectory | ErrorKind::AlreadyExists => {
            "a file has this name; use another directory".to_owned()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> tempfile::TempDir {
        tempfile::tempdir().expect("a temporary directory")
    }

    fn open(path: &Path) -> Result<DataDir, DataDirError> {
        DataDir::open(path, Formats { min: 1, max: 2 }, 1)
    }

    fn error(path: &Path) -> String {
        open(path).expect_err("it must be refused").to_string()
    }

    #[test]
    fn new_volume_counts_as_empty_and_becomes_private() {
        let volume = directory();
        fs::set_permissions(&volume, Permissions::from_mode(0o755)).expect("our directory");
        fs::create_dir(volume.path().join("lost+found")).expect("a writable directory");
        assert!(open(volume.path()).is_ok());
        assert_eq!(fs::metadata(&volume).expect("it exists").mode() & 0o777, 0o700);
    }

    #[test]
    fn copied_files_in_a_volume_of_another_owner_are_closed_to_others() {
        let volume = directory();
        let modes = [("store", 0o775, 0o770), ("log", 0o711, 0o710), ("notes", 0o755, 0o755)];
        for (name, before, _) in modes {
            let path = volume.path().join(name);
            fs::create_dir(&path).expect("a writable directory");
            fs::set_permissions(path, Permissions::from_mode(before)).expect("our directory");
        }
        close_private_entries(volume.path()).expect("our directories");
        for (name, _, after) in modes {
            let mode = fs::metadata(volume.path().join(name)).expect("it exists").mode();
            assert_eq!(mode & 0o777, after, "{name}");
        }
    }

    #[test]
    fn empty_note_is_a_failure_with_a_reason() {
        let directory = directory();
        let failure = open(directory.path()).expect("an empty directory").store_failure();
        assert_eq!(failure.reason(), None);
        failure.note("");
        assert!(failure.reason().is_some_and(|reason| !reason.is_empty()));
    }

    #[test]
    fn format_rises_only_after_the_marker_is_synced() {
        let directory = directory();
        let mut data_dir = open(directory.path()).expect("an empty directory");
        // This device accepts writes, but no sync.
        std::os::unix::fs::symlink("/dev/null", temporary(&DataDir::marker(directory.path())))
            .expect("a writable directory");
        assert!(data_dir.raise_format(2).is_err() && data_dir.format() == 1);
    }

    #[test]
    fn open_creates_directory_and_opens_it_again() {
        let directory = directory();
        let path = directory.path().join("a/b");
        let mut created = open(&path).expect("a new directory");
        fs::create_dir(path.join("log")).expect("a log");
        created.raise_format(2).expect("a writable directory");
        assert_eq!((created.format(), open(&path).expect("our directory").format()), (2, 2));
    }

    #[test]
    fn open_continues_after_interrupted_creation() {
        let directory = directory();
        fs::write(temporary(&directory.path().join(MARKER)), "flot").expect("a file");
        open(directory.path()).expect("it has no data");
    }

    #[test]
    fn open_refuses_other_content_and_newer_formats() {
        let directory = directory();
        fs::write(directory.path().join("thesis.txt"), "x").expect("a file");
        assert!(error(directory.path()).contains("not empty"));
        assert!(error(&directory.path().join("thesis.txt")).contains("a file has this name"));
        let marker = directory.path().join(MARKER);
        fs::write(&marker, marker_text(3)).expect("a file");
        assert!(error(directory.path()).contains("format 3"));
        fs::write(&marker, "flotilla data-dir, for").expect("a file");
        assert!(error(directory.path()).contains("damaged"));
    }
}
