//! The apply thread runs the jobs of the store in order. It merges consecutive apply jobs, so that
//! they share one batch. Checkpoints and merges of tables have a thread each.

use super::background::Background;
use super::{Watch, Worker};
use crate::host::clock::Clock;
use crate::host::data_dir::StoreFailure;
use crate::metrics::{Counter, Histogram};
use crate::runtime::job_queue::{JobQueue, Waited};
use crate::runtime::mailbox::Mailbox;
use crate::runtime::unread_replies::UnreadReplies;
use flotilla_node::store_worker::StoreWorker;
use flotilla_node::turn::effect::StoreJob;
use flotilla_node::turn::event::StoreEvent;
use flotilla_storage::store::StateStore;
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Runs of entries in a merged job. The first results wait for the last ones.
const MERGED_RUNS_MAX: usize = 256;
/// An apply job ends after this much work, so that its duration shows whether the disk hangs.
const EFFORT_BYTES_MAX: u64 = 32 << 20;
/// A job that takes longer counts as a stall of the storage engine.
const STALL_TIME: Duration = Duration::from_millis(100);
/// For the metric of the store's size.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct StoreNumbers {
    pub(crate) apply_time: Histogram,
    pub(crate) entries: Counter,
    pub(crate) persist_time: Histogram,
    pub(crate) stalls: Counter,
    pub(crate) disk_bytes: Counter,
}

pub(crate) type StoreThread = Worker<StoreJob, StoreNumbers>;

impl StoreThread {
    pub(crate) fn start<S: StateStore>(
        worker: StoreWorker<S>,
        failure: StoreFailure,
        unread: UnreadReplies,
        clock: Clock,
        mailbox: Arc<Mailbox>,
    ) -> StoreThread {
        let numbers = StoreNumbers::default();
        numbers.disk_bytes.set(worker.store().disk_bytes());
        let background = Arc::new(Background::new(worker.store().clone(), failure, unread));
        let shared_mailbox = Arc::clone(&mailbox);
        Worker::spawn("apply", mailbox, numbers, move |queue, watch, mailbox, numbers| {
            let threads = background.start(clock, Arc::clone(numbers), shared_mailbox);
            let apply = ApplyThread {
                worker,
                jobs: VecDeque::new(),
                published: Instant::ZERO,
                background: &background,
                watch,
                clock,
                numbers,
                mailbox,
            };
            apply.run(queue);
            background.stop();
            for thread in threads {
                // The thread has already reported a panic.
                let _ = thread.join();
            }
        })
    }
}

/// The state of the apply thread.
struct ApplyThread<'a, S: StateStore> {
    worker: StoreWorker<S>,
    /// Jobs that were taken from the queue and have not run yet.
    jobs: VecDeque<StoreJob>,
    /// When the size of the store was last published.
    published: Instant,
    background: &'a Background<S>,
    watch: &'a Watch,
    clock: Clock,
    numbers: &'a StoreNumbers,
    mailbox: &'a Mailbox,
}

impl<S: StateStore> ApplyThread<'_, S> {
    fn run(mut self, queue: &JobQueue<StoreJob>) {
        while queue.take_all(&mut self.jobs, None) != Waited::Closed {
            while let Some(job) = self.next_job() {
                let is_persist = matches!(job, StoreJob::Persist);
                if is_persist || self.worker.store().is_persist_due() {
                    self.background.begin_checkpoint(&self.worker);
                }
                if is_persist {
                    continue;
                }
                let has_backlog = self.run_job(job) > EFFORT_BYTES_MAX;
                // New jobs may pass a backlog. A stop does not wait for it: the log has its
                // entries.
                if has_backlog
                    && queue.take_all(&mut self.jobs, Some(Duration::ZERO)) == Waited::Closed
                {
                    return;
                }
            }
        }
    }

    /// Consecutive apply jobs become one.
    fn next_job(&mut self) -> Option<StoreJob> {
        let mut job = self.jobs.pop_front()?;
        if let StoreJob::Apply(runs) = &mut job {
            while runs.len() < MERGED_RUNS_MAX
                && let Some(StoreJob::Apply(more)) = self.jobs.front_mut()
            {
                for run in more.drain(..) {
                    StoreJob::add_run(runs, run);
                }
                self.jobs.pop_front();
            }
        }
        Some(job)
    }

    /// Runs a job and posts its result. Returns its effort in bytes.
    fn run_job(&mut self, job: StoreJob) -> u64 {
        let adds_tables = matches!(job, StoreJob::FinishInstall { .. } | StoreJob::Recover(_));
        let began = self.watch.begin(&self.clock);
        let event = self.worker.run_some(job, EFFORT_BYTES_MAX, &mut self.jobs);
        self.watch.end();
        if adds_tables {
            self.background.request_merge();
        }
        let ended = self.clock.instant();
        let took = ended.saturating_since(began);
        let mut effort_bytes = 0;
        if let Some(StoreEvent::Applied(groups)) = &event {
            effort_bytes = groups.iter().map(|group| group.effort.bytes).sum();
            self.numbers.entries.add(groups.iter().map(|group| group.effort.entries).sum());
            self.numbers.apply_time.record(took);
        }
        if took > STALL_TIME {
            self.numbers.stalls.add(1);
        }
        if ended.saturating_since(self.published) >= PUBLISH_INTERVAL {
            self.published = ended;
            self.numbers.disk_bytes.set(self.worker.store().disk_bytes());
        }
        for event in event.into_iter().chain(self.worker.take_damage()) {
            self.background.post(event, self.mailbox);
        }
        effort_bytes
    }
}
