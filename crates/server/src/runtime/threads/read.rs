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
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// If the average read takes longer, reads go to the threads.
const SLOW: Duration = Duration::from_micros(200);
/// If the average read takes less, reads return to the loop.
const FAST: Duration = Duration::from_micros(100);
const THREADS: usize = 2;
const SCAN_THREADS: usize = 2;

pub(crate) struct Readers<S> {
    store: S,
    unread: UnreadReplies,
    jobs: JobQueue<ReadJob>,
    scans: JobQueue<RangeJob>,
    threads: Vec<JoinHandle<()>>,
    pace: Pace,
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
        let mut threads: Vec<_> = (0..THREADS)
            .map(|_| {
                let (store, jobs, unread) = (store.clone(), jobs.clone(), unread.clone());
                spawn("read", Arc::clone(mailbox), move |mailbox| {
                    while let Some(job) = jobs.take_one() {
                        let start = Instant::now();
                        let (reply, damage) = run_read(&store, &job);
                        let reply = unread.add_reply(reply);
                        if let Some(damage) = damage {
                            mailbox.post(Report::Event(Event::Store(damage)));
                        }
                        mailbox.post(Report::Read { to: job.to, reply, took: start.elapsed() });
                    }
                })
            })
            .collect();
        threads.extend((0..SCAN_THREADS).map(|_| {
            let (scans, unread) = (scans.clone(), unread.clone());
            spawn("scan", Arc::clone(mailbox), move |mailbox| {
                while let Some(job) = scans.take_one() {
                    run_range(job)
                        .into_iter()
                        .for_each(|event| mailbox.post(Report::Event(unread.add_event(event))));
                }
            })
        }));
        Readers { store, unread, jobs, scans, threads, pace: Pace::default() }
    }

    /// Runs a read and returns its reply, with the damage that it found. On a thread, both go to
    /// the mailbox instead.
    pub(crate) fn run(&mut self, job: ReadJob) -> Option<(Reply, Option<StoreEvent>)> {
        if self.pace.use_threads {
            self.jobs.push_all([job]);
            return None;
        }
        let start = Instant::now();
        let (reply, damage) = run_read(&self.store, &job);
        let reply = self.unread.add_reply(reply);
        self.pace.note(start.elapsed());
        Some((reply, damage))
    }

    /// Passes scans to their threads. The results go to the mailbox.
    pub(crate) fn run_scans(&self, scans: Vec<RangeJob>) {
        if !scans.is_empty() {
            self.scans.push_all(scans);
        }
    }

    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    /// Records the duration of a read on a thread.
    pub(crate) fn note(&mut self, took: Duration) {
        self.pace.note(took);
    }

    /// Returns the store after the last read.
    pub(crate) fn finish(&mut self) -> &S {
        self.jobs.close();
        self.scans.close();
        for thread in self.threads.drain(..) {
            // The thread has already reported a panic.
            let _ = thread.join();
        }
        &self.store
    }
}

impl<S> Drop for Readers<S> {
    fn drop(&mut self) {
        self.jobs.close();
        self.scans.close();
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
