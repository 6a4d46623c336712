//! The log thread appends all waiting jobs and syncs them with one sync.
//!
//! - It reports only the number of the last job, which covers all earlier ones.
//! - When it is idle, it seals the log, so that the last batch counts as synced.
//! - If the disk is full, the append has no effect, and is retried until there is space.
//! - Any other error ends the process: after a failed sync, the content of the disk is unknown.

use super::{Watch, Worker, files};
use crate::host::clock::Clock;
use crate::metrics::{Counter, Histogram};
use crate::runtime::job_queue::{JobQueue, Waited};
use crate::runtime::mailbox::{Mailbox, Report};
use flotilla_node::turn::effect::LogJob;
use flotilla_node::turn::event::Event;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{KnownSegments, LogError, RaftLog};
use std::collections::VecDeque;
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

#[derive(Debug, Default)]
pub(crate) struct LogNumbers {
    pub(crate) sync_time: Histogram,
    /// The moving average, which starts at zero.
    pub(crate) sync_nanos_recent: Counter,
    pub(crate) batches: Counter,
    pub(crate) bytes: Counter,
    pub(crate) moved_bytes: Counter,
    pub(crate) segments: Counter,
    pub(crate) disk_bytes: Counter,
    pub(crate) live_bytes: Counter,
}

pub(crate) type LogThread = Worker<LogJob, LogNumbers>;

impl LogThread {
    pub(crate) fn start(log: RaftLog<FileDisk>, clock: Clock, mailbox: Arc<Mailbox>) -> LogThread {
        let numbers = LogNumbers::default();
        numbers.publish(&log);
        Worker::spawn("log", mailbox, numbers, move |jobs, watch, mailbox, numbers| {
            if let Err(error) = run(log, jobs, watch, &clock, mailbox, numbers) {
                mailbox.post(Report::Fatal(describe(&error)));
            }
        })
    }
}

impl LogNumbers {
    fn record_sync(&self, time: Duration) {
        self.sync_time.record(time);
        let (average, nanos) =
            (self.sync_nanos_recent.get(), u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        self.sync_nanos_recent.set(average - average / SYNCS_AVERAGED + nanos / SYNCS_AVERAGED);
    }

    fn publish(&self, log: &RaftLog<FileDisk>) {
        let stats = log.stats();
        self.batches.set(stats.append_count);
        self.bytes.set(stats.bytes_appended);
        self.moved_bytes.set(stats.bytes_moved);
        self.segments.set(stats.segment_count);
        self.disk_bytes.set(stats.bytes_total);
        self.live_bytes.set(stats.bytes_live);
    }
}

fn run(
    mut log: RaftLog<FileDisk>,
    queue: &JobQueue<LogJob>,
    watch: &Watch,
    clock: &Clock,
    mailbox: &Mailbox,
    numbers: &LogNumbers,
) -> Result<(), LogError> {
    let mut check_due = clock.instant();
    let mut segments = KnownSegments::default();
    let mut jobs = VecDeque::new();
    let mut unsealed = false;
    // The error of the first job if the disk is full.
    let mut full: Option<LogError> = None;
    let mut was_full = false;
    loop {
        if clock.instant() >= check_due {
            check_due = watch.begin(clock) + CHECK_INTERVAL;
            if let Err(lost) = log.check_files(&mut segments) {
                mailbox.post(files::fatal(&lost));
                return Ok(());
            }
            numbers.publish(&log);
            log.trim_spares(log.free_bytes());
            watch.end();
        }
        let patience = match (&full, unsealed) {
            (Some(_), _) => FULL_PAUSE,
            (None, true) => IDLE_TIME,
            (None, false) => CHECK_INTERVAL,
        };
        match (queue.take_all(&mut jobs, Some(patience)), full.take()) {
            (Waited::Jobs, _) => {}
            (Waited::Idle, Some(_)) => {}
            (Waited::Closed, Some(error)) => return Err(error),
            (Waited::Idle | Waited::Closed, None) if unsealed => {
                watch.begin(clock);
                // On a full disk, the seal is omitted. It only limits what a crash may cut off.
                match log.seal() {
                    Err(error) if !error.is_disk_full() => return Err(error),
                    _ => unsealed = false,
                }
                numbers.publish(&log);
                watch.end();
                continue;
            }
            (Waited::Idle, None) => continue,
            (Waited::Closed, None) => return Ok(()),
        }
        watch.begin(clock);
        let (mut last, mut must_sync) = (None, false);
        // Jobs must be written in order. So the first one that does not fit stops all later ones.
        while let Some(job) = jobs.front() {
            match log.append(&job.batch) {
                Ok(()) => (last, must_sync) = (Some(job.number), must_sync || job.must_sync),
                Err(error) if error.is_disk_full() => {
                    full = Some(error);
                    break;
                }
                Err(error) => return Err(error),
            }
            jobs.pop_front();
        }
        if let Some(job) = last {
            if must_sync {
                let began = clock.instant();
                log.sync()?;
                numbers.record_sync(clock.instant().saturating_since(began));
                unsealed = true;
            }
            mailbox.post(Report::Event(Event::LogSynced { job }));
        }
        watch.end();
        // `LogSynced` tells the node that the disk has space again.
        if full.is_some() && (!was_full || last.is_some()) {
            mailbox.post(Report::Event(Event::LogDiskFull));
        }
        was_full = full.is_some();
    }
}

fn describe(error: &LogError) -> String {
    format!(
        "{}: exiting because writes may be lost; check the disk, then start the node again",
        crate::error::chain(error)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_average_follows_slow_disk_but_not_one_slow_sync() {
        let numbers = LogNumbers::default();
        let sync = |count: usize, ms: u64| {
            (0..count).for_each(|_| numbers.record_sync(Duration::from_millis(ms)));
            numbers.sync_nanos_recent.get() / 1_000_000
        };
        assert!((9..=10).contains(&sync(200, 10)));
        assert!((70..=75).contains(&sync(1, 2_000)));
        assert!(sync(100, 300) > 280);
    }
}
