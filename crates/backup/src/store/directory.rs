//! An archive in a directory. A file gets its name only when it is complete and synced.

use bytes::Bytes;
use flotilla_feed::archive::ListedFile;
use flotilla_feed::archive::{BASE_DIRECTORY, LOG_DIRECTORY};
use flotilla_storage::disk::sync_directory;
use flotilla_types::Timestamp;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tempfile::NamedTempFile;

const PARTIAL_PREFIX: &str = "flotilla-";
const PARTIAL_SUFFIX: &str = ".partial";

pub(super) struct Directory(pub(super) PathBuf);

/// Creates a locked file for an incomplete backup, and deletes those of killed commands.
pub(crate) fn create_partial(directory: &Path) -> io::Result<NamedTempFile> {
    let is_partial =
        |name: &str| name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX);
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        // An empty one may not be locked yet.
        if entry.file_name().to_str().is_some_and(is_partial)
            && entry.metadata().is_ok_and(|metadata| metadata.len() > 0)
            && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
    let partial = tempfile::Builder::new()
        .prefix(PARTIAL_PREFIX)
        .suffix(PARTIAL_SUFFIX)
        .tempfile_in(directory)?;
    // Without locks on this file system, no other command deletes it either.
    let _ = partial.as_file().try_lock();
    Ok(partial)
}

impl Directory {
    /// Creates the directories, and returns their lock unless another process has it.
    pub(super) fn lock(&self) -> io::Result<Option<File>> {
        for name in [LOG_DIRECTORY, BASE_DIRECTORY] {
            fs::create_dir_all(self.0.join(name))?;
        }
        sync_directory(&self.0)?;
        let root = File::open(&self.0)?;
        match root.try_lock() {
            Err(TryLockError::WouldBlock) => Ok(None),
            // Without locks on this file system, only one writer can create the next file.
            _ => Ok(Some(root)),
        }
    }

    /// A network file system can hang, so each operation runs on another thread.
    async fn run<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Path, &Path) -> io::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let root = self.0.clone();
        let path = root.join(path);
        Ok(tokio::task::spawn_blocking(move || work(&root, &path)).await??)
    }

    pub(super) async fn list(
        &self,
        directory: &str,
        start: &str,
    ) -> anyhow::Result<Vec<ListedFile>> {
        let prefix = directory.to_owned();
        let start = OsString::from(start);
        let list = move |root: &Path, path: &Path| {
            let mut files = Vec::new();
            for entry in if_present(root, path.read_dir())?.into_iter().flatten() {
                let name = entry?.file_name();
                if name <= start {
                    continue;
                }
                // If this fails, a read will name the cause.
                let metadata = path.join(&name).metadata().ok();
                let since_1970 = metadata
                    .as_ref()
                    .and_then(|own| own.modified().ok()?.duration_since(UNIX_EPOCH).ok());
                files.push(ListedFile {
                    path: format!("{prefix}/{}", name.display()),
                    bytes: metadata.map_or(0, |own| own.len()),
                    stored_at: Timestamp(since_1970.unwrap_or_default().as_millis() as u64),
                    is_cold: false,
                });
            }
            Ok(files)
        };
        self.run(directory, list).await
    }

    /// Whether a read has failed although the file's directory works.
    pub(super) async fn concerns_one_file(&self, path: &str, error: &anyhow::Error) -> bool {
        use ErrorKind::{Interrupted, NotFound, OutOfMemory, StaleNetworkFileHandle, TimedOut};
        let kind = error.downcast_ref().map(io::Error::kind);
        !matches!(
            kind,
            None | Some(Interrupted | NotFound | OutOfMemory | StaleNetworkFileHandle | TimedOut)
        ) && self
            .run(path, |root, path| path.parent().unwrap_or(root).read_dir().map(drop))
            .await
            .is_ok()
    }

    pub(super) async fn read(
        &self,
        path: &str,
        bytes_max: Option<u64>,
    ) -> anyhow::Result<Option<Bytes>> {
        let open = |root: &Path, path: &Path| {
            if_present(root, File::open(path))?
                .map(|file| Ok((file.metadata()?.len(), file)))
                .transpose()
        };
        let Some((length, file)) = self.run(path, open).await? else { return Ok(None) };
        let length = length.min(bytes_max.unwrap_or(super::FILE_BYTES_MAX));
        // Otherwise each of the other threads would keep such a buffer.
        let mut bytes = Vec::with_capacity(length as usize);
        self.run(path, move |_, _| {
            file.take(length).read_to_end(&mut bytes).map(|_| Some(bytes.into()))
        })
        .await
    }

    /// Returns false if the file exists.
    pub(super) async fn create(&self, path: &str, bytes: Bytes) -> anyhow::Result<bool> {
        let create = move |root: &Path, path: &Path| {
            if let Some(parent) = path.parent()
                && !parent.exists()
                && root.join(super::MARKER).exists()
            {
                fs::create_dir_all(parent)?;
                sync_directory(root)?;
            }
            let mut partial = create_partial(root)?;
            partial.write_all(&bytes)?;
            partial.as_file().sync_all()?;
            let is_new = match partial.persist_noclobber(path) {
                Ok(_) => true,
                Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => false,
                Err(failure) => return Err(failure.error),
            };
            sync_directory(path.parent().unwrap_or(root))?;
            Ok(is_new)
        };
        self.run(path, create).await
    }

    pub(super) async fn delete(&self, path: &str) -> anyhow::Result<()> {
        self.run(path, |root, path| if_present(root, fs::remove_file(path)).map(drop)).await
    }
}

/// If the whole archive is absent, as on a lost mount, that says nothing about one of its files.
fn if_present<T>(root: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound && root.is_dir() => Ok(None),
        result => result.map(Some),
    }
}
