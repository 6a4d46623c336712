//! Where backups are stored: in a directory, or in a bucket of S3.

mod directory;
pub(crate) mod location;
mod s3;
mod scratch;

pub(crate) use directory::create_partial;
pub(crate) use location::s3_path;
pub(crate) use s3::S3;
pub(crate) use scratch::ScratchSpace;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use directory::Directory;
use flotilla_console::CommandError;
use flotilla_console::output::warn;
use flotilla_feed::archive::{ArchiveError, FileName, Files, ListedFile, Scratch};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

/// Shows that a prefix is an archive.
const MARKER: &str = "flotilla-archive";
const MARKER_TEXT: &str =
    "Written by `flotilla backup --follow`. Read it with `flotilla restore`.\n";
/// No file of an archive is as large. Reads stop there, so a larger one counts as damaged.
const FILE_BYTES_MAX: u64 = 256 << 20;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Store {
    /// As the user has written it.
    pub(crate) name: String,
    pub(crate) scratch: ScratchSpace,
    backend: Backend,
    lock: Option<File>,
}

enum Backend {
    Directory(Directory),
    S3(S3),
}

/// Paces the attempts and the warnings while a store fails.
#[derive(Default)]
pub(crate) struct Outage {
    last_warning: Option<Instant>,
}

impl Outage {
    pub(crate) async fn wait(&mut self, error: &anyhow::Error) {
        if self.last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            warn(format!("{error:#}; retrying"));
            self.last_warning = Some(Instant::now());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

impl Store {
    pub(crate) fn open(location: &Path) -> Result<Store, CommandError> {
        let backend = match s3_path(location)? {
            Some(path) => Backend::S3(S3::open(path)?),
            None if location == Path::new("-") || location.exists() && !location.is_dir() => {
                return Err(CommandError::Usage(format!(
                    "{} is not an archive: expected a directory, or s3://BUCKET/PREFIX",
                    location.display()
                )));
            }
            None => Backend::Directory(Directory(location.to_owned())),
        };
        let scratch = ScratchSpace { directory: std::env::temp_dir(), bytes_max: u64::MAX };
        Ok(Store { name: location::display(location), scratch, backend, lock: None })
    }

    pub(crate) fn bucket(&self) -> Option<&S3> {
        match &self.backend {
            Backend::S3(s3) => Some(s3),
            Backend::Directory(_) => None,
        }
    }

    /// Whether [`Store::prepare`] has excluded other writers.
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// For a writer. It tests that the store refuses to replace a file.
    pub(crate) async fn prepare(&mut self, allows_unconditional: bool) -> anyhow::Result<()> {
        match &mut self.backend {
            Backend::Directory(directory) => {
                let lock =
                    directory.lock().with_context(|| format!("cannot write {}", self.name))?;
                self.lock = Some(lock.ok_or_else(|| self.other_writer())?);
            }
            Backend::S3(s3) if allows_unconditional => s3.omit_conditions(),
            Backend::S3(_) => {}
        }
        let create = async || self.create(MARKER, MARKER_TEXT.into()).await;
        if create().await? && create().await? {
            bail!(
                "{} ignores conditional writes, so a second writer could damage the archive: use \
                 another store, or accept that with --allow-unconditional-writes",
                self.name
            );
        }
        Ok(())
    }

    /// It may have been deleted with other files. An empty directory may be a lost mount instead.
    pub(crate) async fn renew_marker(&self) {
        if self.bucket().is_some() {
            let _ = self.create(MARKER, MARKER_TEXT.into()).await;
        }
    }

    /// Stores a file, however long that takes. Fails only if another writer has created it.
    pub(crate) async fn add(&self, name: FileName, bytes: Bytes) -> anyhow::Result<()> {
        let path = name.to_string();
        let attempt = async || {
            if self.create(&path, bytes.clone()).await? {
                return Ok(true);
            }
            // The response to an earlier attempt may have been lost.
            let stored = self.read(&path, None).await?;
            anyhow::Ok(stored.with_context(|| format!("two writes of {path} conflict"))? == bytes)
        };
        let mut outage = Outage::default();
        loop {
            match attempt().await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(self.other_writer()),
                Err(error) => outage.wait(&error).await,
            }
        }
    }

    /// Returns false if the file exists.
    pub(crate) async fn create(&self, path: &str, bytes: Bytes) -> Result<bool, ArchiveError> {
        let result = match &self.backend {
            Backend::Directory(directory) => directory.create(path, bytes).await,
            Backend::S3(s3) => s3.create(path, bytes).await,
        };
        result.map_err(|error| self.failure("write", path, &error))
    }

    fn other_writer(&self) -> anyhow::Error {
        anyhow!("another `flotilla backup --follow` writes to {}: run only one", self.name)
    }

    fn failure(&self, action: &str, path: &str, error: &anyhow::Error) -> ArchiveError {
        ArchiveError::Unavailable(format!("cannot {action} {}/{path}: {error:#}", self.name))
    }
}

impl Files for Store {
    async fn list(&self, path: &str, start: &str) -> Result<Vec<ListedFile>, ArchiveError> {
        let result = match &self.backend {
            Backend::Directory(directory) => directory.list(path, start).await,
            Backend::S3(s3) => s3.list(path, start).await,
        };
        result.map_err(|error| self.failure("list", path, &error))
    }

    fn scratch(&self) -> Box<dyn Scratch> {
        self.scratch.open()
    }

    async fn read(
        &self,
        path: &str,
        bytes_max: Option<u64>,
    ) -> Result<Option<Bytes>, ArchiveError> {
        let result = match &self.backend {
            Backend::Directory(directory) => directory.read(path, bytes_max).await,
            Backend::S3(s3) => s3.read(path, bytes_max).await,
        };
        let error = match result {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        let concerns_file = match &self.backend {
            Backend::Directory(directory) => directory.concerns_one_file(path, &error).await,
            Backend::S3(s3) => s3.concerns_one_file(&error).await,
        };
        let failure = self.failure("read", path, &error);
        Err(if concerns_file { ArchiveError::Unreadable(failure.to_string()) } else { failure })
    }

    async fn delete(&self, path: &str) -> Result<(), ArchiveError> {
        let result = match &self.backend {
            Backend::Directory(directory) => directory.delete(path).await,
            Backend::S3(s3) => s3.delete(path).await,
        };
        result.map_err(|error| self.failure("delete", path, &error))
    }
}
