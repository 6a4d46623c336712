//! Detects files that were deleted or replaced while they are in use.
//!
//! Writes and syncs of an open file still succeed after its name is removed. Only the next start
//! would notice the loss.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A file that the next start would not find.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} was deleted or replaced", .0.display())]
pub struct LostFile(pub PathBuf);

/// Remembers which file each path named at its first check.
#[derive(Debug, Default)]
pub struct KnownFiles(BTreeMap<PathBuf, FileId>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl LostFile {
    /// Fails if an access to `path` did not find it. Other errors give `None`: a lack of file
    /// descriptors, for example, says nothing about the file.
    pub fn detect<T>(path: &Path, access: io::Result<T>) -> Result<Option<T>, LostFile> {
        use ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
        match access.map_err(|error| error.kind()) {
            Ok(found) => Ok(Some(found)),
            Err(NotFound | NotADirectory | StaleNetworkFileHandle) => Err(LostFile(path.into())),
            Err(_) => Ok(None),
        }
    }
}

impl KnownFiles {
    /// Checks that each path exists and names the same file as before. Forgets all other paths.
    pub fn check(
        &mut self,
        paths: impl IntoIterator<Item = impl Into<PathBuf>>,
    ) -> Result<(), LostFile> {
        let mut checked = BTreeMap::new();
        for path in paths {
            let path = path.into();
            let known = self.0.get(&path).copied();
            let metadata = LostFile::detect(&path, path.metadata())?;
            let found = metadata.map(|file| FileId { device: file.dev(), inode: file.ino() });
            if known.zip(found).is_some_and(|(known, found)| known != found) {
                return Err(LostFile(path));
            }
            if let Some(id) = known.or(found) {
                checked.insert(path, id);
            }
        }
        self.0 = checked;
        Ok(())
    }
}
