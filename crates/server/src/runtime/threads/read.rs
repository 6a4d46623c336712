//! Runs reads and scans.
//!
//! Fast reads run on the loop's thread. If the disk makes them slow, they go to reader threads, so
//! that heartbeats do not wait. Scans have separate threads, so that they do not delay reads.

use super::spawn;
use crate::runtime::job_queue::JobQueue;
use crate::runtime::mailbox::{Mailbox, Report};
use crate::runtime::unread_replies::UnreadReplies;
use flotilla_node::protocol::request::Reply;
use flotilla_node::turn::effect::{RangeJob, ReadJob};
use flotilla_node::turn::event::StoreEvent;
use flotilla_node::{Event, run_range, run_read};
use flotilla_storage::store::StateStore;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// If the average read takes longer, reads go to the threads.
const SLOW: Duration = Duration::from_micros(200);
/// If the average read takes less, reads return to the loop.
const FAST: Duration = Duration::from_micros(100);
const THREADS: usize = 2;
const SCAN_THREADS: usize = 2;

pub(crate) struct Readers<S> {
    reader: Reader<S>,
    scans: JobQueue<RangeJob>,
    threads: Vec<JoinHandle<()>>,
}

/// Starts gets on any thread.
#[derive(Clone)]
pub(crate) struct Reader<S> {
    store: S,
    unread: UnreadReplies,
    jobs: JobQueue<ReadJob>,
    pace: Arc<Mutex<Pace>>,
}

/// Decides where reads run.
#[derive(Debug, Default)]
struct Pace {
    average: Duration,
    use_threads: bool,
}

impl<S: StateStore> Readers<S> {
    pub(crate) fn start(store: S, mailbox: &Arc<Mailbox>, unread: UnreadReplies) -> Readers<S> {
        let jobs = JobQueue::<ReadJob>::default();
        let scans = JobQueue::<RangeJob>::default();
        let reader = Reader { store, unread: unread.clone(), jobs, pace: Arc::default() };
        let mut threads = Vec::new();
        for _ in 0..THREADS {
            let reader = reader.clone();
            threads.push(spawn("read", Arc::clone(mailbox), move |mailbox| {
                while let Some(job) = reader.jobs.take_one() {
                    let start = Instant::now();
                    let (reply, damage) = reader.read(&job);
                    if let Some(damage) = damage {
                        mailbox.post(Report::Event(Event::Store(damage)));
                    }
                    mailbox.post(Report::Read { to: job.to, reply, took: start.elapsed() });
                }
            }));
        }
        threads.extend((0..SCAN_THREADS).map(|_| {
            let scans = scans.clone();
            let unread = unread.clone();
            spawn("scan", Arc::clone(mailbox), move |mailbox| {
                while let Some(job) = scans.take_one() {
                    for event in run_range(job) {
                        mailbox.post(Report::Event(unread.add_event(event)));
                    }
                }
            })
        }));
        Readers { reader, scans, threads }
    }

    pub(crate) fn reader(&self) -> Reader<S> {
        self.reader.clone()
    }

    /// See [`Reader::run`].
    pub(crate) fn run(&self, job: ReadJob) -> Option<(Reply, Option<StoreEvent>)> {
        self.reader.run(job)
    }

    /// Records the duration of a read on a thread.
    pub(crate) fn note(&self, took: Duration) {
        self.reader.pace().note(took);
    }

    /// Passes scans to their threads. The results go to the mailbox.
    pub(crate) fn run_scans(&self, scans: Vec<RangeJob>) {
        if !scans.is_empty() {
            self.scans.push_all(scans);
        }
    }

    pub(crate) fn store(&self) -> &S {
        &self.reader.store
    }

    /// Returns the store after the last read.
    pub(crate) fn finish(&mut self) -> &S {
        self.reader.jobs.close();
        self.scans.close();
        for thread in self.threads.drain(..) {
            // The thread has already reported a panic.
            let _ = thread.join();
        }
        &self.reader.store
    }
}

impl<S> Drop for Readers<S> {
    fn drop(&mut self) {
        self.reader.jobs.close();
        self.scans.close();
    }
}

impl<S: StateStore> Reader<S> {
    /// Runs a read and returns its reply, with the damage that it found. On a thread, both go to
    /// the mailbox instead.
    pub(crate) fn run(&self, job: ReadJob) -> Option<(Reply, Option<StoreEvent>)> {
        if self.pace().use_threads {
            self.jobs.push_all([job]);
            return None;
        }
        Some(self.read(&job))
    }

    fn read(&self, job: &ReadJob) -> (Reply, Option<StoreEvent>) {
        let start = Instant::now();
        let (reply, damage) = run_read(&self.store, job);
        self.pace().note(start.elapsed());
        (self.unread.add_reply(reply), damage)
    }

    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Pace {
    fn note(&mut self, took: Duration) {
        self.average = (self.average * 7 + took) / 8;
        self.use_threads = if self.use_threads { self.average > FAST } else { self.average > SLOW };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reads_use_threads_until_they_are_fast() {
        let mut pace = Pace::default();
        for _ in 0..100 {
            pace.note(Duration::from_micros(20));
        }
        assert!(!pace.use_threads);
        pace.note(Duration::from_millis(5));
        assert!(pace.use_threads, "one very slow read is enough");
        for _ in 0..3 {
            pace.note(Duration::from_micros(20));
        }
        assert!(pace.use_threads);
        for _ in 0..30 {
            pace.note(Duration::from_micros(20));
        }
        assert!(!pace.use_threads);
    }
}
