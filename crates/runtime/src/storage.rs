//! Reads the log and the store before the node runs.

use flotilla_config::Limits;
use flotilla_host::data_dir::DataDir;
use flotilla_host::file_limit;
use flotilla_node::{StoreWorker, StoredStates};
use flotilla_state_machine::{ApplyError, preview_states};
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{
    self, AppliedIndexes, ClosedLog, LogError, LogOptions, LogReport, RaftLog, RecordLayout,
    Recovered,
};
use flotilla_storage::store::{
    ClosedStore, Compression, EngineOptions, EngineStore, RecentStore, StoreError,
};
use flotilla_storage::verify::{Audience, Silent};
use flotilla_types::ByteSize;
use std::path::Path;

/// The store of a real node.
pub type Store = RecentStore<EngineStore>;

/// Reads the whole log in a directory, and reports its damage.
pub fn verify_log(
    directory: &Path,
    layout: RecordLayout,
    audience: &mut dyn Audience,
) -> LogReport {
    log::verify_as(&FileDisk::read_only(directory), layout, audience)
}

/// Opens the log for writing.
pub fn open_log(closed: ClosedLog<FileDisk>) -> Result<RaftLog<FileDisk>, LogError> {
    let mut log = closed.open()?;
    log.adapt_to_space(log.free_bytes());
    Ok(log)
}

/// Reads the log. If a node with more memory wrote it, leaves out the entries that only followers
/// may need. They get snapshots instead.
pub fn read_log(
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

/// Empty if the store cannot be read. A later step of the start reports that.
fn applied_indexes(data_dir: &DataDir) -> AppliedIndexes {
    let states = ClosedStore::read(&data_dir.store()).and_then(|store| preview_states(&store));
    let states = states.unwrap_or_default().into_iter();
    states.filter_map(|(key, state)| Some((key, state.ok()?.applied.0))).collect()
}

/// With `verify_if_failed`, it reads all of a store that failed when it was last used.
pub fn open_store(
    limits: &Limits,
    data_dir: &DataDir,
    verify_if_failed: bool,
) -> Result<(StoreWorker<Store>, StoredStates), StoreError> {
    let usual = EngineOptions::default();
    let options = EngineOptions {
        cache_bytes: ByteSize(limits.memory.cache_bytes as u64),
        table_bytes: ByteSize(limits.memory.table_bytes() as u64),
        compression: Compression::Lz4,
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
