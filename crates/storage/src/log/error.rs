//! Errors of the Raft log.

use crate::disk::DiskError;

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The batch was not written, and the log can still be used. Purges and tombstones free space.
    #[error("no space left for the Raft log")]
    Full(#[source] DiskError),
    /// The log is poisoned, unless the error occurred while it was opened or read.
    #[error("the disk of the Raft log failed")]
    Disk(#[source] DiskError),
    /// An earlier write or sync failed, so the content on disk is unknown.
    #[error("the Raft log failed earlier: restart the process")]
    Poisoned,
    #[error(
        "{file} has log format {found}, but this version only supports formats up to {known}: \
         start a newer version"
    )]
    NewerFormat { file: String, found: u32, known: u32 },
    #[error(
        "{file} is intact, but has a record of another release at byte {offset}: run that \
         release, or move the file away if a failed start of release 0.1 created it"
    )]
    UnknownRecord { file: String, offset: u64 },
    #[error(
        "{file} has the name of a log segment, but other content: put the segment back, or, if \
         other nodes have its data, start an empty data directory under this node's name with \
         --join and --replace"
    )]
    Foreign { file: String },
    /// The node's identity or the list of its replicas is lost.
    #[error(
        "the Raft log cannot be recovered: {file} is damaged at byte {offset}: {reason}; put the \
         file back, or, if other nodes have its data, start an empty data directory under this \
         node's name with --join and --replace"
    )]
    Unrecoverable { file: String, offset: u64, reason: String },
    /// Found while entries are moved, or because a file changed during recovery.
    #[error("{file} is damaged at byte {offset}: {reason}")]
    Damaged { file: String, offset: u64, reason: String },
}

impl LogError {
    /// Whether the disk is full. After all other errors, the log cannot be used.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, LogError::Full(_))
    }

    pub(super) fn of(error: DiskError) -> LogError {
        if matches!(error, DiskError::Full { .. }) {
            LogError::Full(error)
        } else {
            LogError::Disk(error)
        }
    }
}
