//! The logic of the log thread, which the server and the simulation share: it appends jobs, and
//! knows which of them are done.

use crate::turn::effect::LogJob;
use crate::turn::event::Event;
use flotilla_storage::disk::Disk;
use flotilla_storage::log::{LogEnd, LogError, RaftLog};
use std::collections::VecDeque;

/// The jobs that are appended, and not reported yet.
#[derive(Default)]
pub struct AppendedJobs {
    /// Each job's number, and how far the log must be synced for it.
    jobs: VecDeque<(u64, LogEnd)>,
    /// Whether a job waits for a sync that has not begun.
    wants_sync: bool,
}

impl AppendedJobs {
    /// Appends the batch in the newest format.
    ///
    /// # Errors
    /// As [`RaftLog::append`].
    pub fn append(&mut self, job: &LogJob, log: &mut RaftLog<impl Disk>) -> Result<(), LogError> {
        log.enable_sector_checksums()?;
        log.enable_continuation_marks();
        log.append(&job.batch)?;
        let needed = if job.must_sync { log.appended_end() } else { LogEnd::default() };
        self.jobs.push_back((job.number, needed));
        self.wants_sync |= job.must_sync;
        Ok(())
    }

    /// Whether the caller must now begin a sync.
    pub fn take_sync_request(&mut self, log: &RaftLog<impl Disk>) -> bool {
        std::mem::take(&mut self.wants_sync) && log.needs_sync()
    }

    /// Reports the last job that is done when the log is synced up to `end`. It covers all earlier
    /// ones.
    pub fn take_done(&mut self, end: LogEnd) -> Option<Event> {
        let done = std::iter::from_fn(|| self.jobs.pop_front_if(|(_, needed)| *needed <= end));
        done.last().map(|(job, _)| Event::LogSynced { job, end })
    }
}
