//! Replaces the files of release 0.1 by converted ones, so that a crash at any point loses neither.
//!
//! The marker decides what `converting/` is. With format 1, it is unfinished work. With a higher
//! one, it is the node's data, and its content moves up one level.

use super::{DataDir, DataDirError, failed, ignore_absent};
use flotilla_storage::disk::sync_directory;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The format level of converted directories and clusters.
pub const CONVERTED_FORMAT: u32 = 2;
const STAGING: &str = "converting";
const KEPT: &str = "release-0.1";
/// All that release 0.1 stores, besides the marker.
const OLD_NAMES: [&str; 4] = ["store-suspect", "store-damaged", "store", "log"];
/// In the order in which they move.
const NEW_NAMES: [&str; 2] = ["log", "store"];

impl DataDir {
    /// The directory as it was before its conversion, unless an operator has deleted it.
    pub fn files_of_release_01(&self) -> Option<PathBuf> {
        let kept = self.path.join(KEPT);
        OLD_NAMES.iter().any(|name| kept.join(name).exists()).then_some(kept)
    }

    /// A part of the directory that is stored elsewhere. Its new files would not be.
    pub fn mounted_part(&self) -> Option<PathBuf> {
        let device = self.path.metadata().ok()?.dev();
        let mut parts = OLD_NAMES.iter().map(|name| self.path.join(name));
        let is_elsewhere = |found: fs::Metadata| found.is_symlink() || found.dev() != device;
        parts.find(|part| part.symlink_metadata().is_ok_and(is_elsewhere))
    }

    /// Creates the directory for the converted files.
    pub fn begin_conversion(&self) -> Result<PathBuf, DataDirError> {
        let staging = self.staging();
        fs::create_dir(&staging)
            .and_then(|()| sync_directory(&self.path))
            .map_err(failed("create", &staging))?;
        Ok(staging)
    }

    /// Makes the converted files, which must be durable, the node's data.
    pub fn commit_conversion(&mut self) -> Result<(), DataDirError> {
        self.raise_format(CONVERTED_FORMAT)?;
        self.settle_conversion()
    }

    pub fn has_open_conversion(&self) -> bool {
        self.staging().exists()
    }

    /// Finishes a conversion that is committed, and discards one that is not.
    pub fn settle_conversion(&self) -> Result<(), DataDirError> {
        let staging = self.staging();
        if !staging.exists() {
            return Ok(());
        }
        if self.format >= CONVERTED_FORMAT {
            self.move_files().map_err(failed("move the converted files from", &staging))?;
        }
        fs::remove_dir_all(&staging)
            .and_then(|()| sync_directory(&self.path))
            .map_err(failed("remove", &staging))
    }

    /// Where a part of the node's data is now.
    pub(super) fn place_of(&self, name: &str) -> PathBuf {
        let staged = self.staging().join(name);
        let is_staged = self.has_old_files_in_place() || staged.exists();
        if self.format >= CONVERTED_FORMAT && is_staged { staged } else { self.path.join(name) }
    }

    /// All old files move before the first new one.
    fn has_old_files_in_place(&self) -> bool {
        self.staging().join(NEW_NAMES[0]).exists()
    }

    fn move_files(&self) -> io::Result<()> {
        // A killed process may have replaced the marker without a sync.
        sync_directory(&self.path)?;
        if self.has_old_files_in_place() {
            let kept = self.path.join(KEPT);
            fs::create_dir_all(&kept)?;
            sync_directory(&self.path)?;
            // It gets no marker. If release 0.1 ran in there, the next upgrade would miss
            // its writes.
            move_each(&OLD_NAMES, &self.path, &kept)?;
        }
        move_each(&NEW_NAMES, &self.staging(), &self.path)
    }

    fn staging(&self) -> PathBuf {
        self.path.join(STAGING)
    }
}

/// Moves those that exist, each one durably before the next.
fn move_each(names: &[&str], from: &Path, to: &Path) -> io::Result<()> {
    for name in names {
        ignore_absent(fs::rename(from.join(name), to.join(name)))?;
        sync_directory(to)?;
        sync_directory(from)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::request::Formats;

    fn fill(directory: &Path, content: &str) {
        for name in ["log", "store"] {
            fs::create_dir(directory.join(name)).expect("a new directory");
            fs::write(directory.join(name).join("file"), content).expect("a new file");
        }
    }

    fn find(path: &Path) -> DataDir {
        DataDir::find(path, Formats::SUPPORTED, 1).expect("a data directory")
    }

    fn content(path: &Path) -> [String; 2] {
        let read = |part: PathBuf| fs::read_to_string(part.join("file")).expect("the file");
        [find(path).log(), find(path).store()].map(read)
    }

    fn staged() -> tempfile::TempDir {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data_dir = DataDir::open(directory.path(), Formats::SUPPORTED, 1).expect("it is empty");
        fill(directory.path(), "old");
        fill(&data_dir.begin_conversion().expect("a new directory"), "new");
        directory
    }

    #[test]
    fn crash_before_the_commit_leaves_the_old_files() {
        let directory = staged();
        assert_eq!(content(directory.path()), ["old", "old"]);
        let data_dir = find(directory.path());
        data_dir.settle_conversion().expect("it is discarded");
        assert_eq!(content(directory.path()), ["old", "old"]);
        assert!(!data_dir.has_open_conversion());
    }

    /// Release 0.7.0 put this empty file among the converted ones.
    #[test]
    fn interrupted_conversion_may_contain_another_file() {
        let directory = staged();
        let path = directory.path();
        fs::write(path.join(STAGING).join("api-0.1"), "").expect("a new file");
        find(path).commit_conversion().expect("it is finished");
        assert_eq!(content(path), ["new", "new"]);
        assert!(!find(path).has_open_conversion());
    }

    #[test]
    fn crash_after_any_rename_leaves_the_new_files_and_keeps_the_old_ones() {
        let old = OLD_NAMES.map(|name| (name, "", KEPT));
        let new = NEW_NAMES.map(|name| (name, STAGING, ""));
        let renames = [&old[..], &new].concat();
        for done in 0..=renames.len() {
            let directory = staged();
            let path = directory.path();
            find(path).raise_format(CONVERTED_FORMAT).expect("it is committed");
            if done > 0 {
                fs::create_dir(path.join(KEPT)).expect("a new directory");
            }
            for (name, from, to) in &renames[..done] {
                move_each(&[name], &path.join(from), &path.join(to)).expect("it is moved");
            }
            assert_eq!(content(path), ["new", "new"], "after {done} renames");
            find(path).settle_conversion().expect("it is finished");
            assert_eq!(content(path), ["new", "new"], "after {done} renames");
            let marker = DataDir::marker(&path.join(KEPT));
            assert!(!marker.exists());
            fs::write(marker, crate::data_dir::marker_text(1)).expect("a new file");
            assert_eq!(content(&path.join(KEPT)), ["old", "old"], "after {done} renames");
            assert!(!find(path).has_open_conversion());
        }
    }
}
