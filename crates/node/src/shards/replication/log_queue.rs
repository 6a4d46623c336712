//! Log records of the current turn, and messages that wait until they are on disk (decision 2).

use crate::shards::replica::Replica;
use crate::turn::effect::{LogJob, LogRead};
use flotilla_consensus::{ENTRY_OVERHEAD, Message};
use flotilla_storage::log::{InstallPhase, LogBatch, LogRecord};
use flotilla_types::ReplicaKey;
use std::collections::VecDeque;

/// Bytes of entries after which a log job takes no further groups.
const JOB_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Default)]
pub(crate) struct LogQueue {
    batch: LogBatch,
    batch_bytes: usize,
    /// Bytes of entries that are not synced, including this turn's job.
    unsynced_bytes: usize,
    /// Bytes of entries that were accepted or proposed in this turn. They will be in its job.
    accepted_bytes: usize,
    must_sync: bool,
    /// Whether this turn's job has entries that were proposed here.
    has_proposals: bool,
    held: Vec<Held>,
    reads: Vec<LogRead>,
    /// Number of the last job sent.
    sent: u64,
    synced: u64,
    jobs: VecDeque<UnsyncedJob>,
}

/// A job of the log thread.
#[derive(Debug)]
struct UnsyncedJob {
    number: u64,
    bytes: usize,
    has_proposals: bool,
    /// Released when the job is synced.
    held: Vec<Held>,
}

/// Released when its job is on disk.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) replica: ReplicaKey,
    /// The Ready that is persisted by then.
    pub(crate) number: u64,
    pub(crate) messages: Vec<Message>,
    /// The record of a snapshot's installation that is on disk by then.
    pub(crate) install: Option<InstallPhase>,
}

impl LogQueue {
    /// Adds a record to this turn's job, which must be synced.
    pub(crate) fn push(&mut self, record: LogRecord) {
        if let LogRecord::Entries { entries, .. } = &record {
            let bytes =
                entries.iter().map(|entry| entry.data.len() + ENTRY_OVERHEAD).sum::<usize>();
            self.batch_bytes += bytes;
            self.unsynced_bytes += bytes;
        }
        self.batch.records.push(record);
        self.must_sync = true;
    }

    /// Adds a record that may be lost in a crash.
    pub(crate) fn push_without_sync(&mut self, record: LogRecord) {
        self.batch.records.push(record);
    }

    pub(crate) fn read(&mut self, read: LogRead) {
        self.reads.push(read);
    }

    pub(crate) fn require_sync(&mut self) {
        self.must_sync = true;
    }

    /// Whether this turn's job has its maximum size. The rest goes into the next one.
    pub(crate) fn is_full(&self) -> bool {
        self.batch_bytes >= JOB_BYTES_MAX
    }

    /// Bytes of entries that are not synced.
    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.unsynced_bytes
    }

    /// The same, with the entries of this turn that Raft has not passed on yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.unsynced_bytes + self.accepted_bytes.saturating_sub(self.batch_bytes)
    }

    pub(crate) fn note_accepted(&mut self, bytes: usize) {
        self.accepted_bytes += bytes;
    }

    pub(crate) fn note_proposal(&mut self, bytes: usize) {
        self.accepted_bytes += bytes;
        self.has_proposals = true;
    }

    /// Whether entries of an earlier turn that were proposed here are not synced.
    pub(crate) fn has_unsynced_proposals(&self) -> bool {
        self.jobs.iter().any(|job| job.has_proposals)
    }

    /// The number of the oldest job that is not synced.
    pub(crate) fn oldest_job(&self) -> Option<u64> {
        self.jobs.front().map(|job| job.number)
    }

    /// The number of this turn's job.
    pub(crate) fn next_job(&self) -> u64 {
        self.sent + 1
    }

    /// The number of the last job that is on disk.
    pub(crate) fn synced_job(&self) -> u64 {
        self.synced
    }

    /// Whether all records of a replica are on disk.
    pub(crate) fn is_synced(&self, replica: &Replica) -> bool {
        replica.last_log_job() <= self.synced
    }

    /// Holds something back until this turn's job is on disk, or the last one with records of the
    /// replica.
    pub(crate) fn hold(&mut self, replica: &mut Replica, with_records: bool, held: Held) {
        if with_records {
            replica.note_log_job(self.next_job());
        }
        match self.jobs.iter_mut().find(|job| job.number == replica.last_log_job()) {
            Some(job) => job.held.push(held),
            None => {
                assert_eq!(replica.last_log_job(), self.next_job(), "its job is already synced");
                self.held.push(held);
            }
        }
    }

    /// Ends the turn. Returns its job, if there is anything to write or to wait for.
    pub(crate) fn take_job(&mut self) -> Option<LogJob> {
        self.accepted_bytes = 0;
        if self.batch.records.is_empty() && self.held.is_empty() && self.reads.is_empty() {
            return None;
        }
        self.sent += 1;
        let bytes = std::mem::take(&mut self.batch_bytes);
        let held = std::mem::take(&mut self.held);
        let has_proposals = std::mem::take(&mut self.has_proposals);
        self.jobs.push_back(UnsyncedJob { number: self.sent, bytes, has_proposals, held });
        Some(LogJob {
            number: self.sent,
            batch: std::mem::take(&mut self.batch),
            must_sync: std::mem::take(&mut self.must_sync),
            reads: std::mem::take(&mut self.reads),
        })
    }

    /// This job and all earlier ones are on disk. Returns what waited for them.
    pub(crate) fn handle_synced(&mut self, job: u64) -> Vec<Held> {
        assert!(job <= self.sent, "log job {job} was synced before it was sent");
        self.synced = self.synced.max(job);
        let mut released = Vec::new();
        while let Some(synced) = self.jobs.pop_front_if(|unsynced| unsynced.number <= job) {
            self.unsynced_bytes -= synced.bytes;
            if released.is_empty() {
                released = synced.held;
            } else {
                released.extend(synced.held);
            }
        }
        released
    }
}
