//! The note that the cluster uses another copy of this data directory.
//!
//! A supervisor restarts a process that the other nodes have refused. Without the note, it would
//! take over at the next restart of the other process, with old votes and an old log.

use crate::data_dir::write_durably;
use std::path::Path;

const NOTE: &str = "superseded";

pub fn write(data_dir: &Path, reason: &str) {
    let note = data_dir.join(NOTE);
    if let Err(error) = write_durably(data_dir, &note, format!("{reason}\n").as_bytes()) {
        tracing::error!("cannot write {}: {error}", note.display());
    }
}

/// Writes the note. Returns the message with which a running process exits.
pub fn record(data_dir: &Path, reason: &str) -> String {
    write(data_dir, reason);
    format!(
        "{reason}: one data directory is a copy of the other, and the cluster uses that process; \
         do not start {} again, and use an empty data directory to join as another node",
        data_dir.display()
    )
}

/// Refuses a directory that has the note.
pub fn check(data_dir: &Path) -> Result<(), String> {
    let note = data_dir.join(NOTE);
    if !note.exists() {
        return Ok(());
    }
    Err(format!(
        "data directory {} is outdated, because the cluster has used a copy with the same node \
         id: join with an empty data directory, and add --replace if that copy is gone; to start \
         anyway and risk the loss of writes, delete {}",
        data_dir.display(),
        note.display()
    ))
}
