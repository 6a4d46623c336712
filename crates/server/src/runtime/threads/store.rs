//! The apply thread runs the jobs of the store in order. It merges consecutive apply jobs, so that
//! they share one batch. Checkpoints and merges of tables have a thread each.

use super::background::Background;
use super::{Watch, Worker, spawn};
use crate::host::clock::Clock;
use crate::host::data_dir::StoreFailure;
use crate::host::priority::lower_priority;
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
use std::sync::atomic::AtomicBool;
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
        let background = Arc::new(Background {
            checkpoints: JobQueue::default(),
            has_checkpoint: AtomicBool::new(false),
            merges: JobQueue::default(),
            store: worker.store().clone(),
            failure,
            unread,
        });
        let to = Arc::clone(&mailbox);
        Worker::spawn("apply", mailbox, numbers, move |jobs, watch, mailbox, numbers| {
            let (checkpoints, merges, own_numbers) =
                (Arc::clone(&background), Arc::clone(&background), Arc::clone(numbers));
            let threads = [
                spawn("checkpoint", Arc::clone(&to), move |mailbox| {
                    checkpoints.run_checkpoints(&clock, &own_numbers, mailbox)
                }),
                spawn("merge", to, move |mailbox| merges.run_merges(mailbox)),
            ];
            run(worker, &background, jobs, watch, &clock, numbers, mailbox);
            background.stop();
            // A thread has already reported its panic.
            threads.into_iter().for_each(|thread| drop(thread.join()));
        })
    }
}

fn run<S: StateStore>(
    mut worker: StoreWorker<S>,
    background: &Background<S>,
    queue: &JobQueue<StoreJob>,
    watch: &Watch,
    clock: &Clock,
    numbers: &StoreNumbers,
    mailbox: &Mailbox,
) {
    let mut jobs = VecDeque::new();
    let mut published = Instant::ZERO;
    background.merges.push_all([()]);
    while queue.take_all(&mut jobs, None) != Waited::Closed {
        while let Some(mut job) = jobs.pop_front() {
            if let StoreJob::Apply(runs) = &mut job {
                while runs.len() < MERGED_RUNS_MAX
                    && let Some(StoreJob::Apply(_)) = jobs.front()
                {
                    let Some(StoreJob::Apply(more)) = jobs.pop_front() else {
                        unreachable!("just seen")
                    };
                    more.into_iter().for_each(|run| StoreJob::add_run(runs, run));
                }
            }
            let is_persist = matches!(job, StoreJob::Persist);
            if is_persist || worker.store().is_persist_due() {
                background.begin_checkpoint(&worker);
            }
            if is_persist {
                continue;
            }
            let adds_tables = matches!(job, StoreJob::FinishInstall { .. } | StoreJob::Recover(_));
            let began = watch.begin(clock);
            let event = worker.run_some(job, EFFORT_BYTES_MAX, &mut jobs);
            watch.end();
            if adds_tables {
                background.merges.push_all([()]);
            }
            let ended = clock.instant();
            let took = ended.saturating_since(began);
            let mut effort_bytes = 0;
            if let Some(StoreEvent::Applied(groups)) = &event {
                effort_bytes = groups.iter().map(|group| group.effort.bytes).sum();
                numbers.entries.add(groups.iter().map(|group| group.effort.entries).sum());
                numbers.apply_time.record(took);
            }
            if took > STALL_TIME {
                numbers.stalls.add(1);
            }
            if ended.saturating_since(published) >= PUBLISH_INTERVAL {
                published = ended;
                numbers.disk_bytes.set(worker.store().disk_bytes());
            }
            event
                .into_iter()
                .chain(worker.take_damage())
                .for_each(|event| background.post(event, mailbox));
            // New jobs may pass a backlog. A stop does not wait for it: the log has its entries.
            if effort_bytes > EFFORT_BYTES_MAX
                && queue.take_all(&mut jobs, Some(Duration::ZERO)) == Waited::Closed
            {
                return;
            }
        }
    }
}
