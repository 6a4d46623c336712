//! Opens the log and the store with the node's settings.

use super::off_loop;
use crate::config::Limits;
use crate::host::data_dir::{DataDir, DataDirError};
use crate::host::file_limit;
use crate::host::random::random_bytes;
use crate::startup::ServerError;
use crate::startup::progress::StartProgress;
use flotilla_node::{StoreWorker, StoredStates};
use flotilla_state_machine::{ApplyError, preview_states};
use flotilla_storage::disk::{DiskError, FileDisk};
use flotilla_storage::log::{
    AppliedIndexes, ClosedLog, LogBatch, LogError, LogOptions, RaftLog, Recovered,
};
use flotilla_storage::store::{
    ClosedStore, Compression, EngineOptions, EngineStore, RecentStore, StoreError,
};
use flotilla_storage::verify::Silent;
use flotilla_types::ByteSize;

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
        let mut log = closed.open()?;
        log.adapt_to_space(log.free_bytes());
        Ok((log, recovered))
    });
    opened.await.map_err(|error| log_error(data_dir, error))
}

/// Reads the log. If a node with more memory wrote it, leaves out the entries that only followers
/// may need. They get snapshots instead.
pub(super) fn read_log(
    data_dir: &DataDir,
    options: LogOptions,
    limits: &Limits,
) -> Result<(ClosedLog<FileDisk>, Recovered), LogError> {
    let disk = FileDisk::open(data_dir.log()).map_err(LogError::Disk)?;
    ClosedLog::read_unapplied(disk, options, |entry_bytes| {
        let fits = entry_bytes <= limits.memory.entry_bytes() as u64;
        // A damaged store may have to be rebuilt from the entries.
        if fits || data_dir.store_failure().reason().is_some() {
            return AppliedIndexes::new();
        }
        applied_indexes(data_dir)
    })
}

/// Frees the segments of the entries that [`read_log`] has left out.
pub(super) fn purge_left_out(log: &mut RaftLog<FileDisk>) -> Result<(), ServerError> {
    match log.purge_left_out() {
        // A node must start on a full disk. Later purges include these entries.
        Ok(()) | Err(LogError::Full(_)) => Ok(()),
        Err(error) => Err(ServerError::Log(error)),
    }
}

/// Empty if the store cannot be read. A later step of the start reports that.
fn applied_indexes(data_dir: &DataDir) -> AppliedIndexes {
    let states = ClosedStore::read(&data_dir.store()).and_then(|store| preview_states(&store));
    let states = states.unwrap_or_default().into_iter();
    states.filter_map(|(key, state)| Some((key, state.ok()?.applied.0))).collect()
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
) -> Result<(StoreWorker<RecentStore<EngineStore>>, StoredStates), StoreError> {
    progress.set("opening the state store");
    let limits = *limits;
    let data_dir = data_dir.clone();
    off_loop(move || open_store_blocking(&limits, &data_dir, verify_if_failed)).await
}

fn open_store_blocking(
    limits: &Limits,
    data_dir: &DataDir,
    verify_if_failed: bool,
) -> Result<(StoreWorker<RecentStore<EngineStore>>, StoredStates), StoreError> {
    let usual = EngineOptions::default();
    let options = EngineOptions {
        cache_bytes: ByteSize(limits.memory.cache_bytes as u64),
        table_bytes: ByteSize(limits.memory.table_bytes() as u64),
        compression: Compression::of_format_level(data_dir.format()),
        open_tables_max: file_limit::files_max()
            .map_or(usual.open_tables_max, |files| (files / 4) as usize),
    };
    let store = EngineStore::open(&data_dir.store(), options)?;
    if verify_if_failed && let Some(reason) = data_dir.store_failure().reason() {
        tracing::warn!(
            "the store failed when it was last used, so all of it is verified now: {reason}"
        );
        store.verify(&mut Silent)?;
    }
    let store = RecentStore::with_checkpoint_bytes(store, limits.memory.checkpoint_bytes);
    StoreWorker::open(store, None).map_err(|error| match error {
        ApplyError::Store(error) => error,
        ApplyError::FailedBefore => unreachable!("the store has no earlier job"),
    })
}
