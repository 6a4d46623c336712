//! Checks that the next start would find the files of the open store.

use super::{CURRENT, Engine};
use crate::disk::{KnownFiles, LostFile};
use lsm_tree::AbstractTree;

impl Engine {
    pub(super) fn check_files(&self, known: &mut KnownFiles) -> Result<(), LostFile> {
        // No compaction deletes a table while this list has it.
        let tables = self.tables();
        known.check(tables.iter().map(|table| table.path.as_path()))?;
        let number = self.tree().current_version().id();
        let checked = self.check_list(number);
        // The engine holds the lock of its version while it replaces the list.
        let has_new_list = self.tree().current_version().id() != number;
        if has_new_list { Ok(()) } else { checked }
    }

    /// Checks that the list of tables with this number exists and is the current one.
    fn check_list(&self, number: u64) -> Result<(), LostFile> {
        let directory = &self.directory;
        let current = directory.join(CURRENT);
        for path in [&current, &directory.join(format!("v{number}"))] {
            LostFile::detect(path, path.metadata())?;
        }
        match self.version_on_disk() {
            Ok(found) if found != number => Err(LostFile(current)),
            _ => Ok(()),
        }
    }
}
