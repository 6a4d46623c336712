//! Syncs that run while the log takes further batches, and begins further syncs (decision 133).
//!
//! - **A sync counts when it and all earlier ones have succeeded.** Until then, neither
//!   [`RaftLog::synced_end`] nor a sync mark covers its batches. One failure poisons the log.
//! - **Each sync has its own open file.** Linux reports a failed write once for each open file, so
//!   with a shared one the wrong sync could get the error.
//! - **No append touches a page in flight.** A batch without records fills the last page when a
//!   sync begins. Recovery skips unused space only if the next batch proves that it was synced.
//! - **All else waits for the running syncs:** a roll, the removal of a segment, a full disk.

use super::format::PAGE_BYTES;
use super::{LogBatch, LogError, RaftLog, sector, segment};
use crate::disk::{Disk, DiskError, SECTOR_BYTES};
use flotilla_types::planted_bug;
use std::collections::VecDeque;

/// The most syncs that run at once.
pub const SYNCS_MAX: usize = 4;

/// A sync that has begun. It runs without the log, on any thread.
#[derive(Debug)]
#[must_use = "the log waits for each sync that has begun"]
pub struct BegunSync<D: Disk> {
    file: D::File,
    /// It covers the newest segment up to here.
    end: u32,
}

/// The result of a [`BegunSync`], for [`RaftLog::end_sync`].
#[must_use = "the log waits for each sync that has begun"]
pub struct EndedSync<D: Disk> {
    sync: BegunSync<D>,
    result: Result<(), DiskError>,
}

impl<D: Disk> BegunSync<D> {
    /// Waits for the disk of the log.
    pub fn run(self, disk: &D) -> EndedSync<D> {
        EndedSync { result: disk.sync_data(&self.file), sync: self }
    }
}

pub(super) struct Overlap<F> {
    /// The syncs that do not count yet, the oldest first.
    uncounted: VecDeque<Uncounted>,
    /// Open files of the segment with the number `segment`, which no sync uses.
    idle_files: Vec<F>,
    segment: u64,
}

struct Uncounted {
    end: u32,
    has_succeeded: bool,
}

impl<F> Default for Overlap<F> {
    fn default() -> Overlap<F> {
        Overlap { uncounted: VecDeque::new(), idle_files: Vec::new(), segment: 0 }
    }
}

impl<D: Disk> RaftLog<D> {
    /// Whether a sync has begun, and has not ended.
    pub fn is_syncing(&self) -> bool {
        !self.overlap.uncounted.is_empty()
    }

    /// Whether there are batches for which no sync has begun.
    pub fn needs_sync(&self) -> bool {
        self.overlap.uncounted.back().map_or(self.synced, |sync| sync.end) < self.records_end
    }

    /// Whether the batch can be appended while syncs run.
    pub fn continues_segment(&self, batch: &LogBatch) -> bool {
        self.stored_len(self.batch_len(batch)) <= self.room_for_entries()
    }

    /// Begins a sync of all appended batches. After `None`, wait for the running syncs, and call
    /// [`RaftLog::sync`].
    pub fn begin_sync(&mut self) -> Result<Option<BegunSync<D>>, LogError> {
        self.check_poison()?;
        assert!(self.needs_sync(), "a sync begins only for new batches");
        if self.overlap.segment != self.number() {
            // An open file may miss the failures of earlier writes, so these serve later syncs.
            let name = segment::segment_name(self.number());
            let opened = (0..SYNCS_MAX).map_while(|_| self.disk.open(&name).ok());
            self.overlap.idle_files = opened.collect();
            self.overlap.segment = self.number();
            return Ok(None);
        }
        let is_possible = self.has_sector_checksums()
            && !self.overlap.idle_files.is_empty()
            && !self.has_unneeded_segments()
            && self.room_for_entries() >= PAGE_BYTES;
        if !is_possible || !self.fill_page()? {
            return Ok(None);
        }
        let file = self.overlap.idle_files.pop().expect("it is not empty");
        self.disk.begin_sync(&file);
        self.overlap.uncounted.push_back(Uncounted { end: self.position, has_succeeded: false });
        Ok(Some(BegunSync { file, end: self.position }))
    }

    /// Syncs may end in any order.
    pub fn end_sync(&mut self, ended: EndedSync<D>) -> Result<(), LogError> {
        let EndedSync { sync: BegunSync { file, end }, mut result } = ended;
        self.check_poison()?;
        planted_bug!(self.options, FailedSyncMissed, result = Ok(()));
        self.is_poisoned |= result.is_err();
        self.guard(result)?;
        self.overlap.idle_files.push(file);
        let uncounted = &mut self.overlap.uncounted;
        if let Some(sync) = uncounted.iter_mut().find(|sync| sync.end == end) {
            sync.has_succeeded = true;
        }
        while let Some(sync) = self.overlap.uncounted.pop_front_if(|sync| sync.has_succeeded) {
            self.note_synced(sync.end.max(self.synced));
        }
        planted_bug!(self.options, SyncReportedOutOfOrder, self.note_synced(end.max(self.synced)));
        Ok(())
    }

    /// Closes the files of the newest segment, before the next one begins.
    pub(super) fn close_sync_files(&mut self) {
        assert!(!self.is_syncing(), "a segment ends after its syncs");
        self.overlap = Overlap::default();
    }

    /// Returns false if the disk is full.
    fn fill_page(&mut self) -> Result<bool, LogError> {
        let start = self.position;
        let sectors = (start.next_multiple_of(PAGE_BYTES) - start) as usize / SECTOR_BYTES;
        if sectors == 0 {
            return Ok(true);
        }
        let length = sectors * sector::CONTENT_BYTES;
        self.begin_batch();
        self.buffer.resize(length - length % segment::ALIGNMENT as usize, 0);
        match self.write_batch() {
            Err(LogError::Full(_)) => return Ok(false),
            result => result?,
        };
        assert!(self.position.is_multiple_of(PAGE_BYTES), "the batch ends with its page");
        self.bytes_appended += u64::from(self.position - start);
        Ok(true)
    }
}
