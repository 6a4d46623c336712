//! Converts a data directory of release 0.1, once, before its node starts (decision 31).
//!
//! 1. [`Conversion::read`] locks the directory and reads it in today's formats.
//! 2. [`Conversion::stage`] writes a new log and store beside the old ones, and verifies them.
//! 3. [`DataDir::commit_conversion`] raises the marker. Before that, release 0.1 still starts, and
//!    the next conversion begins again. After it, the next start finishes the renames.

use super::{ConvertError, ConvertedStore, log, lost_log};
use flotilla_host::data_dir::{CONVERTED_FORMAT, DataDir};
use flotilla_node::boot::Identity;
use flotilla_node::boot::check::compare;
use flotilla_state_machine::maintenance::check::RowCheck;
use flotilla_storage::disk::{Disk, FileDisk};
use flotilla_storage::log::{ClosedLog, LogError, LogOptions, RaftLog, Recovered, read_release_01};
use flotilla_storage::store::{
    ClosedStore, Compression, EngineOptions, EngineStore, RowWrite, StateStore,
};
use flotilla_storage::verify::Silent;
use std::path::Path;

/// For the unused parts of log segments, and the indexes of tables.
const EXTRA_BYTES: u64 = 96 << 20;
const PROGRESS_BYTES: u64 = 8 << 20;

/// A locked directory of release 0.1, seen in today's formats.
pub struct Conversion {
    pub log: Recovered,
    pub store: ConvertedStore,
    _lock: Option<<FileDisk as Disk>::Lock>,
}

/// Whether release 0.1 wrote the directory. Its marker is the same as that of 0.2.0.
pub fn needs_conversion(data_dir: &DataDir) -> bool {
    if data_dir.format() >= CONVERTED_FORMAT {
        return false;
    }
    if ClosedStore::is_of_release_01(&data_dir.store()) {
        return true;
    }
    if data_dir.store().join("current").exists() {
        return false;
    }
    // The node has no store yet, or has lost it.
    let log = read_release_01(FileDisk::read_only(data_dir.log())).ok();
    let identity = log.and_then(|(_, log)| log.identity);
    identity.is_some_and(|identity| log::decode_identity(identity).is_ok())
}

impl Conversion {
    /// Changes no file.
    pub fn read(data_dir: &DataDir) -> Result<Conversion, ConvertError> {
        let read_store = || ConvertedStore::new(ClosedStore::read_release_01(&data_dir.store())?);
        let (lock, mut log) = match read_release_01(FileDisk::read_only(data_dir.log())) {
            Err(LogError::UnknownRecord { .. }) => {
                let mut store = read_store()?;
                let log = lost_log::rebuild(data_dir, &mut store)?;
                // No earlier release can run here.
                return Ok(Conversion { log, store, _lock: None });
            }
            read => read?,
        };
        // Damage that has cost no replica a record stays behind in the old files.
        let damage = std::mem::take(&mut log.damage);
        if log.may_hide_replicas || log.replicas.values().any(|replica| replica.is_lost) {
            let detail = damage.first().map(|first| format!("{}: {}", first.file, first.reason));
            let detail = detail.unwrap_or_else(|| "the log has lost records".to_owned());
            return Err(ConvertError::Damaged(detail));
        }
        let store = read_store()?;
        let conversion = Conversion { log: log::convert(log)?, store, _lock: lock };
        conversion.check_replicas()?;
        Ok(conversion)
    }

    /// The free space that the conversion needs.
    pub fn needed_bytes(&self) -> u64 {
        let bytes = self.store.files().bytes() + log::bytes(&self.log);
        bytes + bytes / 16 + EXTRA_BYTES
    }

    /// Refuses a conversion that cannot be completed.
    pub(crate) fn check_room(&self, data_dir: &DataDir) -> Result<(), ConvertError> {
        if let Some(kept) = data_dir.files_of_release_01() {
            return Err(ConvertError::KeptFilesExist(kept.display().to_string()));
        }
        if let Some(part) = data_dir.mounted_part() {
            return Err(ConvertError::MountPoint(part.display().to_string()));
        }
        let needed = self.needed_bytes();
        match FileDisk::read_only(data_dir.path()).space() {
            Some((free, _)) if free < needed => Err(ConvertError::NoSpace {
                needed_mib: needed.div_ceil(1 << 20),
                free_mib: free >> 20,
            }),
            _ => Ok(()),
        }
    }

    /// Writes the new files into the empty directory `staging`, durably.
    pub(crate) fn stage(
        &self,
        staging: &Path,
        options: LogOptions,
        progress: &dyn Fn(String),
    ) -> Result<(), ConvertError> {
        // A node without a cluster has no store.
        if !self.store.states().is_empty() {
            self.write_store(&staging.join("store"), progress)?;
            self.verify_store(&staging.join("store"), progress)?;
        }
        progress("writing the Raft log".to_owned());
        let disk = FileDisk::open(staging.join("log")).map_err(LogError::Disk)?;
        log::write(RaftLog::open(disk, options.clone())?.0, &self.log)?;
        let (_, written) = ClosedLog::read(FileDisk::read_only(staging.join("log")), options)?;
        if written != self.log {
            let detail = "the new log differs from the old one: check the disk";
            return Err(ConvertError::Failed(detail.to_owned()));
        }
        Ok(())
    }

    /// Log and store can disagree after a crash, about a replica that was being removed. The node
    /// replaces such a replica. That is impossible if its group needs it.
    fn check_replicas(&self) -> Result<(), ConvertError> {
        let Some(identity) = self.log.identity.clone() else { return Ok(()) };
        let identity = Identity::decode(identity)?;
        let copy = identity.last_control()?;
        let states = self.store.states();
        let stored = states.values().flatten().filter_map(|state| state.control.as_deref());
        let control = stored.chain(&copy).max_by_key(|control| control.epoch);
        for (replica, reason) in compare(&self.log, &states) {
            let record = control.and_then(|control| control.groups.get(&replica.group));
            let mut voters = record.iter().flat_map(|record| &record.voters);
            let is_only_voter = voters.all(|voter| voter.replica == replica.replica);
            if is_only_voter {
                return Err(ConvertError::Damaged(format!("{replica}: {reason}")));
            }
        }
        Ok(())
    }

    fn write_store(&self, directory: &Path, progress: &dyn Fn(String)) -> Result<(), ConvertError> {
        let options = EngineOptions { compression: Compression::Lz4, ..EngineOptions::default() };
        let store = EngineStore::open(directory, options)?;
        let mut count = self.counter("copying rows", progress);
        let mut failure = None;
        let rows =
            self.store.rows().map_while(|row| row.map_err(|error| failure = Some(error)).ok());
        store.write_sorted(&mut rows.map(|(key, value)| {
            count(key.len() + value.len());
            RowWrite { key, value: Some(value) }
        }))?;
        if let Some(error) = failure {
            return Err(error.into());
        }
        // This moves a large store to the last level. Later, a compaction would rewrite all of
        // them.
        store.compact()?;
        Ok(())
    }

    /// Makes the checks of `flotilla check`. Each row still has the checksum that 0.1 gave it.
    fn verify_store(
        &self,
        directory: &Path,
        progress: &dyn Fn(String),
    ) -> Result<(), ConvertError> {
        progress("verifying tables".to_owned());
        let store = ClosedStore::read(directory)?;
        store.verify(&mut Silent)?;
        let mut count = self.counter("verifying rows", progress);
        let mut first_problem = None;
        let mut report = |_, problem| {
            first_problem.get_or_insert(problem);
        };
        let mut check = RowCheck::default();
        for row in store.rows(&[0], &[0xFF]) {
            let (key, value) = row?;
            check.take(&key, &value, &mut report);
            count(key.len() + value.len());
        }
        let found = check.finish(&mut report).keys;
        let expected = self.store.keys();
        if found != expected {
            report(None, format!("the store has {found} of {expected} keys"));
        }
        first_problem.map_or(Ok(()), |problem| Err(ConvertError::Damaged(problem)))
    }

    /// Returns a function that counts the bytes of a step, and reports them now and then.
    fn counter(&self, step: &str, progress: &dyn Fn(String)) -> impl FnMut(usize) {
        let total = self.store.files().bytes();
        let mut done = 0;
        let mut next_report = 0;
        move |bytes| {
            done += bytes as u64;
            if done >= next_report {
                next_report = done + PROGRESS_BYTES;
                progress(format!("{step}, {} of about {} MiB", done >> 20, total.max(done) >> 20));
            }
        }
    }
}
