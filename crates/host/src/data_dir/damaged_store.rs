//! Records that the store has failed, and sets a damaged store aside.

use super::{DataDir, ignore_absent};
use flotilla_storage::disk::sync_directory;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

impl DataDir {
    /// The note that the store has failed.
    pub fn store_failure(&self) -> StoreFailure {
        StoreFailure { path: self.path.join("store-suspect") }
    }

    /// Moves the damaged store to another directory. The move is durable, and the next store starts
    /// empty.
    ///
    /// # Errors
    /// If the move fails.
    pub fn set_store_aside(&self) -> io::Result<()> {
        fs::create_dir_all(self.aside())?;
        move_into(&self.store(), &self.aside())
    }

    /// Whether a damaged store was set aside.
    pub fn has_store_aside(&self) -> bool {
        self.aside().exists()
    }

    /// Deletes all stores that were set aside.
    ///
    /// # Errors
    /// If they cannot be deleted.
    pub fn remove_store_aside(&self) -> io::Result<()> {
        ignore_absent(fs::remove_dir_all(self.aside()))
    }

    /// Keeps all stores that were set aside until an operator deletes them. Returns their
    /// directory.
    ///
    /// # Errors
    /// If they cannot be moved.
    pub fn keep_store_aside(&self) -> io::Result<PathBuf> {
        let kept = self.path.join("store-kept");
        fs::create_dir_all(&kept)?;
        move_into(&self.aside(), &kept)?;
        Ok(kept)
    }

    /// The directory for damaged stores.
    fn aside(&self) -> PathBuf {
        self.path.join("store-damaged")
    }
}

/// A note that the store failed. The engine may read a damaged block again whenever it compacts
/// tables, so the next start verifies the whole store first.
#[derive(Clone, Debug)]
pub struct StoreFailure {
    path: PathBuf,
}

impl StoreFailure {
    /// Writes the note. If that fails, the next process meets the same store error and writes it.
    pub fn note(&self, reason: &str) {
        let written = File::create(&self.path).and_then(|mut file| {
            file.write_all(reason.as_bytes())?;
            file.sync_all()
        });
        if let Err(error) = written {
            tracing::warn!("cannot write {}: {error}", self.path.display());
        }
    }

    /// The reason in the note, if there is one.
    pub fn reason(&self) -> Option<String> {
        let bytes = fs::read(&self.path).ok()?;
        // A crash or a full disk can leave the note empty.
        Some(if bytes.is_empty() {
            "the reason was not recorded".to_owned()
        } else {
            String::from_utf8_lossy_owned(bytes)
        })
    }

    /// Deletes the note: the store was verified or discarded.
    ///
    /// # Errors
    /// If it cannot be deleted.
    pub fn clear(&self) -> io::Result<()> {
        ignore_absent(fs::remove_file(&self.path))
    }
}

/// Moves a directory into another one, under a free name, and syncs both.
fn move_into(from: &Path, to: &Path) -> io::Result<()> {
    let free = (1..)
        .map(|number| to.join(number.to_string()))
        .find(|path| !path.exists())
        .expect("some number is free");
    fs::rename(from, free)?;
    sync_directory(to)?;
    sync_directory(to.parent().unwrap_or(to))
}
