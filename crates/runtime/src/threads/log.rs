//! The log threads append all waiting jobs and sync them with one sync.
//!
//! - One thread has the turn: it takes the jobs. Usually it keeps the turn while it syncs. If
//!   [`SyncPace`] lets syncs overlap, it passes the turn to the next thread.
//! - They report only the number of the last job, which covers all earlier ones.
//! - In a segment of format 1, they seal the log when it is idle, so that the last batch counts as
//!   synced.
//! - If the disk is full, the append has no effect, and is retried until there is space.
//! - Any other error ends the process: after a failed sync, the content of the disk is unknown.

use super::log_reader::LogReader;
use super::sync_pace::SyncPace;
use super::{Watch, Worker, files, report_panic};
use crate::job_queue::{JobQueue, Waited};
use crate::mailbox::{Mailbox, Report};
use flotilla_host::clock::Clock;
use flotilla_host::metrics::{Counter, Histogram};
use flotilla_node::AppendedJobs;
use flotilla_node::turn::effect::{LogJob, LogRead};
use flotilla_node::turn::event::Event;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{BegunSync, KnownSegments, LogError, RaftLog, SYNCS_MAX};
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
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
    /// Those that began while another one was running.
    pub(crate) overlapped_syncs: Counter,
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
        let disk = FileDisk::read_only(&directory);
        let reader = LogReader::start(directory, Arc::clone(&mailbox));
        Worker::spawn("log", mailbox, numbers, move |queue, watch, mailbox, numbers| {
            let state = Mutex::new(State::new(log));
            let writer = LogWriter {
                turn: Mutex::new(Appender::new(reader)),
                state,
                sync_ended: Condvar::new(),
                disk,
                queue,
                watch,
                clock,
                mailbox,
                numbers,
            };
            std::thread::scope(|scope| {
                for _ in 1..SYNCS_MAX {
                    let thread = std::thread::Builder::new().name("log".to_owned());
                    let work = || report_panic("log", mailbox, |_| writer.work());
                    thread.spawn_scoped(scope, work).expect("the process is starting");
                }
                // The scope would hold back a panic until the other threads have ended.
                report_panic("log", mailbox, |_| writer.work());
            });
        })
    }
}

impl LogNumbers {
    fn record_sync(&self, time: Duration) {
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

/// What the log threads share.
struct LogWriter<'a> {
    /// Locked before `state`.
    turn: Mutex<Appender>,
    state: Mutex<State>,
    sync_ended: Condvar,
    disk: FileDisk,
    queue: &'a JobQueue<LogJob>,
    watch: &'a Watch,
    clock: Clock,
    mailbox: &'a Mailbox,
    numbers: &'a LogNumbers,
}

/// The state of the thread that has the turn.
struct Appender {
    reader: LogReader,
    jobs: VecDeque<LogJob>,
    needs_seal: bool,
    /// The error of the first job, if the disk is full.
    disk_full: Option<LogError>,
    check_due: Instant,
    segments: KnownSegments,
    last_sync_began: Instant,
}

/// What a thread needs at the end of its sync too.
struct State {
    log: RaftLog<FileDisk>,
    appended: AppendedJobs,
    pace: SyncPace,
    /// When the syncs began that run without the turn, the oldest first.
    running: Vec<Instant>,
    /// The queue is closed, or the log has failed.
    has_ended: bool,
}

type Locked<'a> = MutexGuard<'a, State>;

struct RunningSync {
    sync: BegunSync<FileDisk>,
    began: Instant,
    began_alone: bool,
}

impl Appender {
    fn new(reader: LogReader) -> Appender {
        Appender {
            reader,
            jobs: VecDeque::new(),
            needs_seal: false,
            disk_full: None,
            check_due: Instant::ZERO,
            segments: KnownSegments::default(),
            last_sync_began: Instant::ZERO,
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
}

impl State {
    fn new(log: RaftLog<FileDisk>) -> State {
        let appended = AppendedJobs::default();
        State { log, appended, pace: SyncPace::default(), running: Vec::new(), has_ended: false }
    }

    /// When the oldest sync began that runs without the turn.
    fn oldest_sync(&self) -> Option<Instant> {
        if self.running.is_empty() { None } else { Some(self.running[0]) }
    }
}

impl LogWriter<'_> {
    fn work(&self) {
        // The lock is poisoned after a panic, which ends the process.
        while let Ok(mut appender) = self.turn.lock() {
            let result = match self.take_jobs(&mut appender) {
                Ok(None) => return,
                Ok(Some(running)) => {
                    drop(appender);
                    self.finish(running)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                // The thread that has poisoned the log knows the cause.
                if !matches!(error, LogError::Poisoned) {
                    self.mailbox.post(Report::Fatal(describe(&error)));
                }
                self.lock().has_ended = true;
                return self.sync_ended.notify_all();
            }
        }
    }

    fn lock(&self) -> Locked<'_> {
        self.state.lock().expect("no log thread has panicked")
    }

    /// Works until a sync has begun that runs without the turn. `None` at the end.
    fn take_jobs(&self, appender: &mut Appender) -> Result<Option<RunningSync>, LogError> {
        let mut has_ended = self.lock().has_ended;
        while !has_ended {
            let timeout = appender.timeout();
            let waited = self.queue.take_all(&mut appender.jobs, Some(timeout));
            let mut state = self.lock();
            let now = self.clock.instant();
            self.watch_work(&state, now);
            if now >= appender.check_due {
                appender.check_due = now + CHECK_INTERVAL;
                self.check_files(appender, &mut state);
            }
            let mut begun = None;
            if waited == Waited::Closed {
                state = self.wait_for_syncs(state)?;
                state.has_ended = true;
                if let Some(error) = appender.disk_full.take() {
                    return Err(error);
                }
                self.seal(appender, &mut state)?;
            } else if appender.jobs.is_empty() {
                self.seal(appender, &mut state)?;
            } else if !state.has_ended {
                (state, begun) = self.write_jobs(appender, state, now)?;
            }
            self.watch.set(state.oldest_sync());
            if begun.is_some() {
                return Ok(begun);
            }
            has_ended = state.has_ended;
        }
        Ok(None)
    }

    fn check_files(&self, appender: &mut Appender, state: &mut State) {
        if let Err(lost) = state.log.check_files(&mut appender.segments) {
            self.mailbox.post(files::fatal(&lost));
            state.has_ended = true;
            return;
        }
        self.numbers.publish(&state.log);
        state.log.adapt_to_space(state.log.free_bytes());
    }

    fn write_jobs<'a>(
        &self,
        appender: &mut Appender,
        mut state: Locked<'a>,
        now: Instant,
    ) -> Result<(Locked<'a>, Option<RunningSync>), LogError> {
        let interval = state.pace.interval(now);
        if state.log.is_syncing() && appender.jobs.iter().any(|job| job.must_sync) {
            state = match interval {
                Some(interval) => self.wait_until(appender.last_sync_began + interval, state),
                None => self.wait_for_syncs(state)?,
            };
            self.queue.take_all(&mut appender.jobs, Some(Duration::ZERO));
        }
        let was_full = appender.disk_full.take().is_some();
        let count = appender.jobs.len();
        state = self.append_jobs(appender, state)?;
        if appender.disk_full.is_some() {
            state = self.wait_for_syncs(state)?;
        }
        let mut begun = None;
        let State { log, appended, .. } = &mut *state;
        if appended.take_sync_request(log) {
            if interval.is_some() && appender.disk_full.is_none() {
                begun = self.begin_sync(appender, &mut state)?;
            }
            if begun.is_none() {
                state = self.sync_with_turn(appender, state)?;
            }
        }
        self.report(&mut state);
        // After `LogSynced`, the node assumes that the disk has space again.
        if appender.disk_full.is_some() && (!was_full || appender.jobs.len() < count) {
            self.mailbox.post(Report::Event(Event::LogDiskFull));
        }
        Ok((state, begun))
    }

    /// `None` if the log cannot overlap this sync.
    fn begin_sync(
        &self,
        appender: &mut Appender,
        state: &mut State,
    ) -> Result<Option<RunningSync>, LogError> {
        let Some(sync) = state.log.begin_sync()? else { return Ok(None) };
        let began = self.clock.instant();
        let began_alone = state.running.is_empty();
        state.running.push(began);
        appender.last_sync_began = began;
        Ok(Some(RunningSync { sync, began, began_alone }))
    }

    fn sync_with_turn<'a>(
        &self,
        appender: &mut Appender,
        state: Locked<'a>,
    ) -> Result<Locked<'a>, LogError> {
        let mut state = self.wait_for_syncs(state)?;
        let began = self.clock.instant();
        state.log.sync()?;
        self.note_sync(&mut state, began, true);
        appender.needs_seal = !state.log.has_sector_checksums();
        Ok(state)
    }

    /// Jobs must be written in order. So the first one that does not fit stops all later ones.
    fn append_jobs<'a>(
        &self,
        appender: &mut Appender,
        mut state: Locked<'a>,
    ) -> Result<Locked<'a>, LogError> {
        while let Some(job) = appender.jobs.front() {
            if state.log.is_syncing() && !state.log.continues_segment(&job.batch) {
                state = self.wait_for_syncs(state)?;
            }
            let State { log, appended, .. } = &mut *state;
            match appended.append(job, log) {
                Err(error) if error.is_disk_full() => {
                    appender.disk_full = Some(error);
                    break;
                }
                result => result?,
            }
            for LogRead { replica, range } in &job.reads {
                appender.reader.push_all([(*replica, log.locate(*replica, range.clone()))]);
            }
            appender.jobs.pop_front();
        }
        Ok(state)
    }

    /// Ends early if no sync runs any more.
    fn wait_until<'a>(&self, due: Instant, state: Locked<'a>) -> Locked<'a> {
        let time = due.saturating_since(self.clock.instant());
        let waited =
            self.sync_ended.wait_timeout_while(state, time, |state| state.log.is_syncing());
        let state = waited.unwrap_or_else(PoisonError::into_inner).0;
        self.watch_work(&state, self.clock.instant());
        state
    }

    /// Call this after each wait, because the end of the last sync stops the watch.
    fn watch_work(&self, state: &State, now: Instant) {
        self.watch.set(state.oldest_sync().or(Some(now)));
    }

    fn wait_for_syncs<'a>(&self, state: Locked<'a>) -> Result<Locked<'a>, LogError> {
        if !state.log.is_syncing() {
            return Ok(state);
        }
        let must_wait = |state: &mut State| state.log.is_syncing() && !state.has_ended;
        let waited = self.sync_ended.wait_while(state, must_wait);
        let state = waited.unwrap_or_else(PoisonError::into_inner);
        if state.log.is_syncing() {
            return Err(LogError::Poisoned);
        }
        self.watch_work(&state, self.clock.instant());
        Ok(state)
    }

    fn finish(&self, running: RunningSync) -> Result<(), LogError> {
        let RunningSync { sync, began, began_alone } = running;
        let ended = sync.run(&self.disk);
        let mut state = self.lock();
        state.log.end_sync(ended)?;
        self.note_sync(&mut state, began, began_alone);
        self.report(&mut state);
        state.log.prepare_spare();
        let at = state.running.iter().position(|other| *other == began);
        state.running.remove(at.expect("it was running"));
        self.watch.set(state.oldest_sync());
        if !state.log.is_syncing() {
            self.sync_ended.notify_all();
        }
        Ok(())
    }

    fn note_sync(&self, state: &mut State, began: Instant, began_alone: bool) {
        let now = self.clock.instant();
        let time = now.saturating_since(began);
        self.numbers.sync_time.record(time);
        self.numbers.record_sync(state.pace.note_sync(time, began_alone, now));
        if !began_alone {
            self.numbers.overlapped_syncs.add(1);
        }
        self.numbers.synced_at_nanos.set(now.as_nanos());
    }

    /// Under the lock, so that the reports keep their order.
    fn report(&self, state: &mut State) {
        if let Some(event) = state.appended.take_done(state.log.synced_end()) {
            self.mailbox.post(Report::Event(event));
        }
    }

    fn seal(&self, appender: &mut Appender, state: &mut State) -> Result<(), LogError> {
        if !std::mem::take(&mut appender.needs_seal) {
            return Ok(());
        }
        // On a full disk, the seal is omitted. It only limits what a crash may cut off.
        match state.log.seal() {
            Err(error) if !error.is_disk_full() => return Err(error),
            _ => self.numbers.publish(&state.log),
        }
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
