//! Ends the node if a file that its next start needs is deleted or replaced. Otherwise it would
//! keep acknowledging writes that no start can find. The log thread checks its segments itself,
//! because it also renames them.

use super::Worker;
use crate::mailbox::{Mailbox, Report};
use flotilla_host::data_dir::DataDir;
use flotilla_storage::disk::LostFile;
use flotilla_storage::store::StateStore;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// It takes no jobs.
pub(crate) type FilesThread = Worker<!, ()>;

struct Files<S> {
    data_dir: PathBuf,
    /// The content of the key file at the start, if the node has one.
    node_key: Option<Vec<u8>>,
    store: S,
}

impl FilesThread {
    pub(crate) fn start(
        data_dir: &Path,
        store: impl StateStore,
        mailbox: Arc<Mailbox>,
    ) -> FilesThread {
        let files = Files {
            data_dir: data_dir.to_owned(),
            node_key: fs::read(DataDir::key_file(data_dir)).ok(),
            store,
        };
        let mut checked = files.check();
        Worker::spawn("files", mailbox, (), move |jobs, _, mailbox, _| {
            while checked.is_ok() && !jobs.wait_for_close(CHECK_INTERVAL) {
                checked = files.check();
            }
            if let Err(lost) = checked {
                mailbox.post(fatal(&lost));
            }
        })
    }
}

impl<S: StateStore> Files<S> {
    fn check(&self) -> Result<(), LostFile> {
        LostFile::detect(&self.data_dir, self.data_dir.metadata())?;
        // An upgrade rewrites the marker.
        check_content(DataDir::marker(&self.data_dir), |text| {
            DataDir::parse_marker(text).is_some()
        })?;
        if let Some(key) = &self.node_key {
            check_content(DataDir::key_file(&self.data_dir), |found| found == key)?;
        }
        self.store.check_files()
    }
}

fn check_content(path: PathBuf, is_valid: impl FnOnce(&[u8]) -> bool) -> Result<(), LostFile> {
    match LostFile::detect(&path, fs::read(&path))? {
        Some(content) if !is_valid(&content) => Err(LostFile(path)),
        _ => Ok(()),
    }
}

pub(super) fn fatal(lost: &LostFile) -> Report {
    Report::Fatal(format!(
        "{lost}: exiting because writes may be lost; move it back if it was moved, or start the \
         node with an empty data directory, --join and --replace"
    ))
}
