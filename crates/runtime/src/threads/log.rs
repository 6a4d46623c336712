//! The log thread appends all waiting jobs and syncs them with one sync.
//!
//! - It reports only the number of the last job, which covers all earlier ones.
//! - In a segment of format 1, it seals the log when it is idle, so that the last batch counts as
//!   synced.
//! - If the disk is full, the append has no effect, and is retried until there is space.
//! - Any other error ends the process: after a failed sync, the content of the disk is unknown.

use super::log_reader::LogReader;
use super::{Watch, Worker, files};
use crate::job_queue::{JobQueue, Waited};
use crate::mailbox::{Mailbox, Report};
use flotilla_host::clock::Clock;
use flotilla_host::metrics::{Counter, Histogram};
use flotilla_node::turn::effect::{LogJob, LogRead};
use flotilla_node::turn::event::Event;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{KnownSegments, LogError, RaftLog};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The log is sealed after this time without jobs.
const IDLE_TIME: Duration = Duration::from_millis(20);
/// Wait between attempts to write to a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(200);
/// For the metrics of the log, and for checks of its files and the free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Each sync changes the recent average by one part in this many.
const SYNCS_AVERAGED: u64 = 32;
/// The same for the usual time. Under load, it spans many windows for compactions.
const USUAL_SYNCS_AVERAGED: u64 = 16_384;

#[derive(Debug, Default)]
pub(crate) struct LogNumbers {
    pub(crate) sync_time: Histogram,
    /// The moving average, which starts at zero.
    pub(crate) sync_nanos_recent: Counter,
    /// The moving average over a much longer time, which starts at the first sync.
    pub(super) sync_nanos_usual: Counter,
    /// The end of the last sync.
    pub(super) synced_at_nanos: Counter,
    syncs: Counter,
    pub(crate) batches: Counter,
    pub(crate) bytes: Counter,
    pub(crate) moved_bytes: Counter,
    pub(crate) segments: Counter,
    pub(crate) disk_bytes: Counter,
    pub(crate) live_bytes: Counter,
    pub(crate) memory_bytes: Counter,
}

pub(crate) type LogThread = Worker<LogJob, LogNumbers>;

impl LogThread {
    pub(crate) fn start(
        log: RaftLog<FileDisk>,
        directory: PathBuf,
        clock: Clock,
        mailbox: Arc<Mailbox>,
    ) -> LogThread {
        let numbers = LogNumbers::default();
        numbers.publish(&log);
        let reader = LogReader::start(directory, Arc::clone(&mailbox));
        Worker::spawn("log", mailbox, numbers, move |jobs, watch, mailbox, numbers| {
            let mut writer = LogWriter {
                log,
                reader,
                jobs: VecDeque::new(),
                needs_seal: false,
                disk_full: None,
                watch,
                clock,
                mailbox,
                numbers,
            };
            if let Err(error) = writer.run(jobs) {
                mailbox.post(Report::Fatal(describe(&error)));
            }
        })
    }
}

impl LogNumbers {
    fn record_sync(&self, time: Duration) {
        self.sync_time.record(time);
        let average = self.sync_nanos_recent.get();
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.sync_nanos_recent.set(average - average / SYNCS_AVERAGED + nanos / SYNCS_AVERAGED);
        self.syncs.add(1);
        let count = self.syncs.get().min(USUAL_SYNCS_AVERAGED);
        let usual = self.sync_nanos_usual.get();
        self.sync_nanos_usual.set(usual - usual / count + nanos / count);
    }

    fn publish(&self, log: &RaftLog<FileDisk>) {
        let stats = log.stats();
        self.batches.set(stats.append_count);
        self.bytes.set(stats.bytes_appended);
        self.moved_bytes.set(stats.bytes_moved);
        self.segments.set(stats.segment_count);
        self.disk_bytes.set(stats.bytes_total);
        self.live_bytes.set(stats.bytes_live);
        self.memory_bytes.set(stats.memory_bytes);
    }
}

/// The state of the log thread.
struct LogWriter<'a> {
    log: RaftLog<FileDisk>,
    reader: LogReader,
    jobs: VecDeque<LogJob>,
    needs_seal: bool,
    /// The error of the first job, if the disk is full.
    disk_full: Option<LogError>,
    watch: &'a Watch,
    clock: Clock,
    mailbox: &'a Mailbox,
    numbers: &'a LogNumbers,
}

impl LogWriter<'_> {
    fn run(&mut self, queue: &JobQueue<LogJob>) -> Result<(), LogError> {
        let mut check_due = self.clock.instant();
        let mut segments = KnownSegments::default();
        loop {
            if self.clock.instant() >= check_due {
                check_due = self.watch.begin(&self.clock) + CHECK_INTERVAL;
                if let Err(lost) = self.log.check_files(&mut segments) {
                    self.mailbox.post(files::fatal(&lost));
                    return Ok(());
                }
                self.numbers.publish(&self.log);
                self.log.adapt_to_space(self.log.free_bytes());
                self.watch.end();
            }
            let timeout = self.timeout();
            match queue.take_all(&mut self.jobs, Some(timeout)) {
                Waited::Jobs => self.write_jobs()?,
                Waited::Idle if self.disk_full.is_some() => self.write_jobs()?,
                Waited::Idle => self.seal()?,
                Waited::Closed => return self.disk_full.take().map_or_else(|| self.seal(), Err),
            }
        }
    }

    /// How long the thread waits for jobs.
    fn timeout(&self) -> Duration {
        if self.disk_full.is_some() {
            FULL_PAUSE
        } else if self.needs_seal {
            IDLE_TIME
        } else {
            CHECK_INTERVAL
        }
    }

    fn write_jobs(&mut self) -> Result<(), LogError> {
        self.watch.begin(&self.clock);
        let was_full = self.disk_full.take().is_some();
        let mut last = None;
        let mut must_sync = false;
        // Jobs must be written in order. So the first one that does not fit stops all later ones.
        while let Some(job) = self.jobs.front() {
            match job.append_to(&mut self.log) {
                Ok(()) => {}
                Err(error) if error.is_disk_full() => {
                    self.disk_full = Some(error);
                    break;
                }
                Err(error) => return Err(error),
            }
            for LogRead { replica, range } in &job.reads {
                self.reader.push_all([(*replica, self.log.locate(*replica, range.clone()))]);
            }
            last = Some(job.number);
            must_sync |= job.must_sync;
            self.jobs.pop_front();
        }
        if must_sync {
            let began = self.clock.instant();
            self.log.sync()?;
            let ended = self.clock.instant();
            self.numbers.record_sync(ended.saturating_since(began));
            self.numbers.synced_at_nanos.set(ended.as_nanos());
            self.needs_seal = !self.log.has_sector_checksums();
        }
        if let Some(job) = last {
            self.mailbox.post(Report::Event(Event::LogSynced { job, end: self.log.synced_end() }));
        }
        self.watch.end();
        // After `LogSynced`, the node assumes that the disk has space again.
        if self.disk_full.is_some() && (!was_full || last.is_some()) {
            self.mailbox.post(Report::Event(Event::LogDiskFull));
        }
        Ok(())
    }

    fn seal(&mut self) -> Result<(), LogError> {
        if !self.needs_seal {
            return Ok(());
        }
        self.watch.begin(&self.clock);
        // On a full disk, the seal is omitted. It only limits what a crash may cut off.
        match self.log.seal() {
            Err(error) if !error.is_disk_full() => return Err(error),
            _ => self.needs_seal = false,
        }
        self.numbers.publish(&self.log);
        self.watch.end();
        Ok(())
    }
}

fn describe(error: &LogError) -> String {
    format!(
        "{}: exiting because writes may be lost; check the disk, then start the node again",
        flotilla_host::error::chain(error)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_average_follows_slow_disk_but_not_one_slow_sync() {
        let numbers = LogNumbers::default();
        let sync = |count: usize, ms: u64| {
            for _ in 0..count {
                numbers.record_sync(Duration::from_millis(ms));
            }
            numbers.sync_nanos_recent.get() / 1_000_000
        };
        assert!((9..=10).contains(&sync(200, 10)));
        assert!((70..=75).contains(&sync(1, 2_000)));
        assert!(sync(100, 300) > 280);
    }

    #[test]
    fn usual_time_starts_at_the_first_sync_and_follows_only_lasting_changes() {
        let numbers = LogNumbers::default();
        let usual_ms_after = |count: usize, micros: u64| {
            for _ in 0..count {
                numbers.record_sync(Duration::from_micros(micros));
            }
            numbers.sync_nanos_usual.get() / 1_000_000
        };
        assert_eq!(usual_ms_after(1, 3_000), 3);
        assert_eq!(usual_ms_after(20_000, 3_000), 3);
        assert_eq!(usual_ms_after(500, 9_500), 3);
        assert_eq!(usual_ms_after(60_000, 9_500), 9);
    }
}
