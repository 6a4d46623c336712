//! Threads for work that can block: syncs of the log, writes to the store, slow reads. Each takes
//! jobs from a queue and posts the results to the loop's mailbox.
//!
//! With a [`Watch`], the loop sees how long the current job of a thread takes. If a disk hangs, the
//! process must end.

mod background;
mod compaction_pacer;
mod files;
mod log;
mod log_reader;
mod pace;
mod pool;
mod prefetch;
mod probes;
mod read;
mod rotation;
mod store;
mod sync_pace;
#[cfg(test)]
mod tests;

pub(crate) use compaction_pacer::PacerInputs;
pub(crate) use files::FilesThread;
pub(crate) use log::{LogNumbers, LogThread};
pub(crate) use probes::ProbeThread;
pub(crate) use read::{ReadPools, Readers};
pub(crate) use rotation::Rotation;
pub(crate) use store::{StoreNumbers, StoreThread};

use crate::job_queue::JobQueue;
use crate::mailbox::{Mailbox, Report};
use flotilla_gateway::UnreadReplies;
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::StoreFailure;
use flotilla_node::MemoryBudget;
use flotilla_types::Instant;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// The settings and handles that all threads of the store share.
#[derive(Clone)]
pub(crate) struct StoreContext {
    pub(crate) budget: MemoryBudget,
    /// How many threads may share work that needs only the CPU. 0 on a small machine.
    pub(crate) spare_cores: usize,
    pub(crate) failure: StoreFailure,
    pub(crate) unread: UnreadReplies,
    pub(crate) clock: Clock,
    pub(crate) mailbox: Arc<Mailbox>,
}

/// The start of a thread's current job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch(Arc<AtomicU64>);

impl Watch {
    pub(crate) fn begin(&self, clock: &Clock) -> Instant {
        let now = clock.instant();
        self.set(Some(now));
        now
    }

    pub(crate) fn set(&self, began: Option<Instant>) {
        self.0.store(began.map_or(0, |began| began.as_nanos().max(1)), Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.set(None);
    }

    /// The current job, if there is one, counts as begun now.
    pub(crate) fn restart(&self, now: Instant) {
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |since| {
            (since != 0).then_some(now.as_nanos().max(1))
        });
    }

    /// The duration of the current job; zero without one.
    pub(crate) fn busy(&self, now: Instant) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => now.saturating_since(Instant::from_nanos(since)),
        }
    }
}

/// The loop's handle of a thread that takes all waiting jobs at once.
pub(crate) struct Worker<J, N> {
    jobs: JobQueue<J>,
    watch: Watch,
    numbers: Arc<N>,
    thread: Option<JoinHandle<()>>,
    /// Runs a job on the calling thread, or returns it.
    shortcut: Box<dyn Fn(J) -> Option<J> + Send>,
}

impl<J: Send + 'static, N: Send + Sync + 'static> Worker<J, N> {
    fn spawn(
        name: &'static str,
        mailbox: Arc<Mailbox>,
        numbers: N,
        run: impl FnOnce(&JobQueue<J>, &Watch, &Mailbox, &Arc<N>) + Send + 'static,
    ) -> Worker<J, N> {
        let jobs = JobQueue::default();
        let watch = Watch::default();
        let numbers = Arc::new(numbers);
        let queue = jobs.clone();
        let busy = watch.clone();
        let counted = Arc::clone(&numbers);
        let thread = spawn(name, mailbox, move |mailbox| run(&queue, &busy, mailbox, &counted));
        Worker { jobs, watch, numbers, thread: Some(thread), shortcut: Box::new(Some) }
    }

    pub(crate) fn push_all(&self, jobs: impl IntoIterator<Item = J>) {
        self.jobs.push_all(jobs);
    }

    /// Like [`Worker::push_all`], but runs a single quick job itself while the thread is idle.
    pub(crate) fn run_or_push(&mut self, mut jobs: Vec<J>) {
        if jobs.len() == 1 && self.jobs.is_idle() {
            self.push_all(jobs.pop().and_then(&self.shortcut));
        } else {
            self.push_all(jobs);
        }
    }

    pub(crate) fn watch(&self) -> &Watch {
        &self.watch
    }

    pub(crate) fn numbers(&self) -> Arc<N> {
        Arc::clone(&self.numbers)
    }

    /// Waits until all jobs are done.
    pub(crate) fn finish(&mut self) {
        self.jobs.close();
        if let Some(thread) = self.thread.take() {
            // The thread has already reported a panic.
            let _ = thread.join();
        }
    }
}

impl<J, N> Drop for Worker<J, N> {
    fn drop(&mut self) {
        self.jobs.close();
    }
}

/// Starts a thread. If it panics, the node stops, because the thread's state is unknown.
/// `flotilla serve` has already ended in its panic hook then, but tests run nodes without that
/// hook.
pub(crate) fn spawn(
    name: &'static str,
    mailbox: Arc<Mailbox>,
    body: impl FnOnce(&Mailbox) + Send + 'static,
) -> JoinHandle<()> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || report_panic(name, &mailbox, body))
        .expect("threads can be started while the process starts")
}

fn report_panic(name: &str, mailbox: &Mailbox, body: impl FnOnce(&Mailbox)) {
    if catch_unwind(AssertUnwindSafe(|| body(mailbox))).is_err() {
        mailbox.post(Report::Fatal(format!("the {name} thread panicked: this is a bug")));
    }
}
