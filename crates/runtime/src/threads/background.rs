//! The checkpoint thread and the compaction thread. They write tables beside the apply thread.

use super::read::count_reply;
use super::{StoreNumbers, spawn};
use crate::job_queue::{JobQueue, Waited};
use crate::mailbox::{Mailbox, Report};
use flotilla_gateway::UnreadReplies;
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::StoreFailure;
use flotilla_host::priority::lower_priority;
use flotilla_node::store_worker::{Checkpoint, StoreWorker};
use flotilla_node::turn::event::{Event, StoreEvent};
use flotilla_storage::store::{StateStore, StoreError};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use std::thread::JoinHandle;
use std::time::Duration;

/// Wait between attempts to write a checkpoint to a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// A compaction also deletes the tables that closed views have used.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

/// The threads that write checkpoints and compact tables.
pub(super) struct Background<S: StateStore> {
    checkpoints: JobQueue<Checkpoint<S>>,
    /// Whether a checkpoint is waiting or running.
    /// It changes together with the event for the node, so those events keep their order.
    has_checkpoint: Mutex<bool>,
    compactions: JobQueue<()>,
    store: S,
    failure: StoreFailure,
    unread: UnreadReplies,
}

impl<S: StateStore> Background<S> {
    pub(super) fn new(store: S, failure: StoreFailure, unread: UnreadReplies) -> Background<S> {
        Background {
            checkpoints: JobQueue::default(),
            has_checkpoint: Mutex::new(false),
            compactions: JobQueue::default(),
            store,
            failure,
            unread,
        }
    }

    /// Starts both threads. They run until [`Background::stop`].
    pub(super) fn start(
        self: &Arc<Self>,
        clock: Clock,
        numbers: Arc<StoreNumbers>,
        mailbox: Arc<Mailbox>,
    ) -> [JoinHandle<()>; 2] {
        let shared = Arc::clone(self);
        let checkpoints = spawn("checkpoint", Arc::clone(&mailbox), move |mailbox| {
            shared.run_checkpoints(&clock, &numbers, mailbox)
        });
        let shared = Arc::clone(self);
        let compactions = spawn("merge", mailbox, move |mailbox| shared.run_compactions(mailbox));
        self.request_compaction();
        [checkpoints, compactions]
    }

    pub(super) fn request_compaction(&self) {
        self.compactions.push_all([()]);
    }

    /// Begins a checkpoint, unless one is in progress. Its result then also answers this call.
    pub(super) fn begin_checkpoint(&self, worker: &StoreWorker<S>) {
        if !std::mem::replace(&mut *self.has_checkpoint(), true) {
            self.checkpoints.push_all([worker.begin_checkpoint()]);
        }
    }

    /// Begins a checkpoint that the node has not requested, if the recent rows need one. The node
    /// is notified, because it would otherwise request another one for the same entries.
    pub(super) fn begin_checkpoint_if_due(&self, worker: &StoreWorker<S>, mailbox: &Mailbox) {
        // Only the calling thread sets the flag, so a result follows the event.
        if !*self.has_checkpoint() && self.store.is_persist_due() {
            self.post(StoreEvent::CheckpointBegun, mailbox);
            self.begin_checkpoint(worker);
        }
    }

    fn has_checkpoint(&self) -> MutexGuard<'_, bool> {
        self.has_checkpoint.lock().expect("no thread panics with this lock")
    }

    fn run_checkpoints(&self, clock: &Clock, numbers: &StoreNumbers, mailbox: &Mailbox) {
        while let Some(mut checkpoint) = self.checkpoints.take_one() {
            let began = clock.instant();
            let event = loop {
                match checkpoint.run() {
                    Some(event) => break event,
                    // The log keeps all entries until then.
                    None if self.checkpoints.wait_for_close(FULL_PAUSE) => return,
                    None => {}
                }
            };
            numbers.persist_time.record(clock.instant().saturating_since(began));
            let mut has_checkpoint = self.has_checkpoint();
            self.post(event, mailbox);
            *has_checkpoint = false;
            drop(has_checkpoint);
            self.request_compaction();
        }
    }

    fn run_compactions(&self, mailbox: &Mailbox) {
        lower_priority();
        if self.failure.reason().is_some() {
            self.post(StoreEvent::TableDamaged, mailbox);
        }
        while self.compactions.take_all(&mut VecDeque::new(), Some(COMPACTION_INTERVAL))
            != Waited::Closed
        {
            loop {
                match self.store.compact() {
                    Ok(true) => {}
                    Ok(false) | Err(StoreError::DiskFull(_)) => break,
                    Err(StoreError::Damaged(detail)) => {
                        self.failure.note(&detail);
                        self.post(StoreEvent::TableDamaged, mailbox);
                        return tracing::error!(
                            "a table of the state store is damaged, so tables are not merged any \
                             more: restart this node, which then verifies the store and replaces \
                             damaged data from its log or from other nodes: {detail}"
                        );
                    }
                    Err(error) => {
                        let detail = flotilla_host::error::chain(&error);
                        return self.post(StoreEvent::Failed { disk_full: false, detail }, mailbox);
                    }
                }
            }
        }
    }

    pub(super) fn stop(&self) {
        self.checkpoints.close();
        self.store.stop_compacting();
        self.compactions.close();
    }

    pub(super) fn post(&self, event: StoreEvent, mailbox: &Mailbox) {
        if let StoreEvent::Failed { disk_full: false, detail, .. } = &event {
            self.failure.note(detail);
        }
        mailbox.post(Report::Event(count_reply(Event::Store(event), &self.unread)));
    }
}
