//! Opens the log and the store with the node's settings.

use super::off_loop;
use crate::startup::ServerError;
use flotilla_config::Limits;
use flotilla_host::data_dir::{DataDir, DataDirError};
use flotilla_host::progress::StartProgress;
use flotilla_host::random::random_bytes;
use flotilla_node::{StoreWorker, StoredStates};
use flotilla_runtime::storage::{self, Store, read_log};
use flotilla_storage::disk::{DiskError, FileDisk};
use flotilla_storage::log::{ClosedLog, LogBatch, LogError, LogOptions, RaftLog, Recovered};
use flotilla_storage::store::StoreError;

/// Opens the log for writing. Reads it first, unless that is done.
pub(super) async fn open_log(
    read: Option<(ClosedLog<FileDisk>, Recovered)>,
    limits: &Limits,
    data_dir: &DataDir,
    progress: &StartProgress,
) -> Result<(RaftLog<FileDisk>, Recovered), ServerError> {
    progress.set("opening the Raft log");
    let options = log_options(limits)?;
    let limits = *limits;
    let directory = data_dir.clone();
    let opened = off_loop(move || {
        let (closed, recovered) = match read {
            Some(read) => read,
            None => read_log(&directory, options, &limits)?,
        };
        Ok((storage::open_log(closed)?, recovered))
    });
    opened.await.map_err(|error| log_error(data_dir, error))
}

/// Frees the segments of the entries that [`read_log`] has left out.
pub(super) fn purge_left_out(log: &mut RaftLog<FileDisk>) -> Result<(), ServerError> {
    match log.purge_left_out() {
        // A node must start on a full disk. Later purges include these entries.
        Ok(()) | Err(LogError::Full(_)) => Ok(()),
        Err(error) => Err(ServerError::Log(error)),
    }
}

pub(super) fn log_options(limits: &Limits) -> Result<LogOptions, ServerError> {
    let usual = LogOptions::default();
    let segment_count_max = (limits.log_bytes_max.0 / usual.segment_bytes).max(2);
    let secret = random_bytes()
        .map_err(|source| ServerError::System { attempted: "read random bytes", source })?;
    let first_segment = (u64::from_le_bytes(secret) >> 17 << 16) + 1;
    // A purge frees several segments at once, and writes wait while one is deleted or created. So
    // all are kept while there is space.
    let spare_count_max = segment_count_max as usize;
    Ok(LogOptions { segment_count_max, spare_count_max, first_segment, ..usual })
}

pub(super) fn log_error(data_dir: &DataDir, error: LogError) -> ServerError {
    match error {
        LogError::Disk(DiskError::Locked { .. }) => {
            DataDirError::InUse(data_dir.path().display().to_string()).into()
        }
        error => ServerError::Log(error),
    }
}

pub(super) fn write(log: &mut RaftLog<FileDisk>, batch: &LogBatch) -> Result<(), ServerError> {
    log.append(batch).and_then(|()| log.sync()).and_then(|()| log.seal()).map_err(ServerError::Log)
}

pub(super) async fn open_store(
    limits: &Limits,
    data_dir: &DataDir,
    verify_if_failed: bool,
    progress: &StartProgress,
) -> Result<(StoreWorker<Store>, StoredStates), StoreError> {
    progress.set("opening the state store");
    let limits = *limits;
    let data_dir = data_dir.clone();
    off_loop(move || storage::open_store(&limits, &data_dir, verify_if_failed)).await
}
