//! The node's loop: one task. Its thread also serves the connections, unless there are connection
//! threads.
//!
//! A turn passes all waiting events to the node, flushes it and executes its effects. Before a
//! turn, the loop lets all other ready tasks run. So all requests and messages that have arrived
//! share the turn, its log write and its messages.

use crate::disk_pace::DiskPace;
use crate::executor::{ExecutorThreads, executor_count};
use crate::mailbox::Report;
use crate::relay::{Delivery, Outbox, Relay};
use crate::reply_table::ThreadNumber;
use crate::shared_node::NodeCopy;
use crate::storage::Store;
use crate::threads::{FilesThread, LogThread, Readers, Rotation, StoreThread, Watch};
use crate::{Runtime, Shared};
use flotilla_executor::Options;
use flotilla_gateway::Pending;
use flotilla_host::async_thread::{Spawner, TaskQueue, spawn_in};
use flotilla_host::disk_space::DiskSpace;
use flotilla_node::DiskUse;
use flotilla_node::turn::effect::{Effects, Notice, NoticeLevel, ReadJob, ReplyTo};
use flotilla_node::turn::event::{Event, ReplyId, StoreEvent};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::Reply;
use flotilla_storage::store::{CheckpointAdvice, MergePayments, StateStore};
use flotilla_types::Instant;
use flotilla_types::failure_detection::LATE_TIMER_MIN;
use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The process ends if a thread needs longer for one job.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// If the node does not reply within this many checks after the deadline, the loop replies with an
/// error. A frozen process makes no checks, so the node still has its time afterwards.
const OVERDUE_CHECKS: usize = 6;
/// For checks of the disk, the threads and overdue replies.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After a pause, the loop waits at most this long for the connection threads.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(50);

pub struct Driver {
    runtime: Rc<Runtime>,
    shared: Arc<Shared>,
    /// The state that the other threads know.
    published: NodeCopy,
    /// Runs what other threads ask of this one.
    _calls: JoinSet<()>,
    connection_threads: Vec<Spawner>,
    executor: Option<ExecutorThreads>,
    /// One for each relay. Those of the executors come first.
    outboxes: Vec<Outbox>,
    /// When the node needs its next timer event, as of the last turn.
    next_timer: Instant,
    log: LogThread,
    store: StoreThread,
    readers: Readers<Store>,
    disk_space: DiskSpace,
    disk_pace: DiskPace,
    /// The last checks for overdue requests, oldest first.
    checked_at: VecDeque<Instant>,
    /// As the node knows it.
    is_reserve_spent: bool,
    files: FilesThread,
    compactions: CompactionProgress,
    /// The epoch of the control state that the rotation of compactions follows.
    rotation_epoch: Option<u64>,
    /// The last advice that the node got.
    advice: CheckpointAdvice,
    /// As the node knows them.
    payments: Option<MergePayments>,
    /// Empty between turns. Only the memory is reused.
    reports: Vec<Report>,
    events: VecDeque<Event>,
}

/// Counters of the loop.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DriverStats {
    pub(super) turns: u64,
    pub(super) events: u64,
    /// Reads of one key that were not passed to a reader thread.
    pub(super) reads_inline: u64,
    /// Reads of one key on reader threads, because the store was slow.
    pub(super) reads_handed_over: u64,
    pub(super) turn_time_max: Duration,
}

/// The progress of compactions at the last check.
#[derive(Default)]
struct CompactionProgress(u64);

impl CompactionProgress {
    /// The apply thread may wait for a long compaction. While that makes
    /// progress, the disk does not hang.
    fn excuse(&mut self, apply: &Watch, progress: u64, now: Instant) {
        if std::mem::replace(&mut self.0, progress) != progress {
            apply.restart(now);
        }
    }
}

impl Driver {
    pub(super) fn new(
        runtime: Runtime,
        calls: TaskQueue<Rc<Runtime>>,
        connection_threads: Vec<Spawner>,
        log: LogThread,
        store: StoreThread,
        readers: Readers<Store>,
        disk_space: DiskSpace,
    ) -> Driver {
        let runtime = Rc::new(runtime);
        let shared = Arc::clone(runtime.handle.shared());
        let mailbox = Arc::clone(&shared.mailbox);
        let mut tasks = JoinSet::new();
        spawn_in(&mut tasks, Box::pin(calls.run(Rc::clone(&runtime))));
        Driver {
            files: FilesThread::start(disk_space.path(), readers.store().clone(), mailbox),
            advice: CheckpointAdvice::default(),
            payments: None,
            published: shared.node.copy(),
            next_timer: shared.clock.instant(),
            runtime,
            shared,
            _calls: tasks,
            connection_threads,
            executor: None,
            outboxes: Vec::new(),
            log,
            store,
            readers,
            disk_space,
            checked_at: VecDeque::new(),
            is_reserve_spent: false,
            disk_pace: DiskPace::default(),
            compactions: CompactionProgress::default(),
            rotation_epoch: None,
            reports: Vec::new(),
            events: VecDeque::new(),
        }
    }

    pub fn runtime(&self) -> Rc<Runtime> {
        Rc::clone(&self.runtime)
    }

    /// Call this before any other thread gets a relay.
    pub fn start_executor(&mut self, options: Options) -> io::Result<()> {
        assert!(self.outboxes.is_empty(), "the executors have the first relays");
        let store = Arc::new(self.readers.store().clone());
        let stats = Arc::clone(&self.runtime.handle.shared().executor);
        let count = executor_count(self.connection_threads.len(), self.runtime.memory.total_bytes);
        let relays = (0..count).map(|_| self.add_relay()).collect();
        self.executor = Some(ExecutorThreads::start(relays, store, options, stats)?);
        Ok(())
    }

    /// Connects one more thread with the loop.
    pub fn add_relay(&mut self) -> Relay {
        let thread = ThreadNumber::of_relay(self.outboxes.len());
        let reader = self.readers.reader();
        let read = Box::new(move |job| reader.run(job));
        let (relay, outbox) = Relay::new(thread, Arc::clone(&self.shared), read);
        self.runtime.relay_reads.borrow_mut().push(relay.counts());
        self.outboxes.push(outbox);
        relay
    }

    /// Runs until [`Runtime::stop`], or until the process must end for the returned reason.
    pub fn run(self) -> Pending<Result<Driver, String>> {
        Box::pin(async {
            // As a task of its own, the loop runs right after the connections that woke it.
            let mut task = JoinSet::new();
            task.spawn_local(self.run_turns());
            task.join_all().await.pop().expect("there is one task")
        })
    }

    async fn run_turns(mut self) -> Result<Driver, String> {
        let clock = self.shared.clock;
        let mut timer_due = clock.instant();
        let mut check_due = timer_due;
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        // The first report must have the free space. Otherwise a split could choose this node
        // although its disk is full.
        self.check()?;
        while !self.runtime.is_stopped.get() {
            tokio::select! {
                biased;
                () = self.runtime.inbox.woken() => {}
                () = &mut timer => {}
            }
            let now = clock.instant();
            if now >= timer_due {
                // After a pause, the sockets are read first.
                tokio::task::yield_now().await;
                if now.saturating_since(timer_due) >= LATE_TIMER_MIN {
                    read_sockets(&self.connection_threads).await;
                }
            }
            self.turn()?;
            if timer_due >= check_due {
                check_due = (check_due + CHECK_INTERVAL).max(timer_due + CHECK_INTERVAL / 2);
                self.check()?;
            }
            let due = self.next_timer;
            if due != timer_due || timer.is_elapsed() {
                timer_due = due;
                timer.as_mut().reset(clock.deadline(due));
            }
        }
        Ok(self)
    }

    /// Waits until the threads have finished their jobs, and writes all applied rows to the disk.
    pub fn finish(mut self) {
        self.executor = None;
        self.files.finish();
        self.log.finish();
        // The apply thread may be waiting for a compaction.
        self.readers.store().stop_compacting();
        self.store.finish();
        let store = self.readers.finish();
        if let Err(error) = store.persist() {
            tracing::warn!(
                "the next start applies some entries again: {}",
                flotilla_host::error::chain(&error)
            );
        }
    }

    fn turn(&mut self) -> Result<(), String> {
        self.shared.mailbox.take(&mut self.reports);
        self.runtime.inbox.take(&mut self.events);
        let shared = Arc::clone(&self.shared);
        let mut node = shared.node.lock();
        // The time is read last, so that no event of this turn has happened after it.
        let now = shared.clock.now();
        let mut count = self.events.len();
        let payments = self.readers.store().merge_payments();
        if payments != self.payments {
            self.payments = payments;
            node.handle(Event::Store(StoreEvent::Merged(payments)), now);
        }
        // Events come before the timer. After a pause, a waiting heartbeat then prevents an
        // election.
        let mut reports = std::mem::take(&mut self.reports);
        for report in reports.drain(..) {
            match report {
                Report::Event(event) => {
                    count += 1;
                    if matches!(event, Event::LogDiskFull) {
                        self.readers.store().release_reserve();
                    }
                    node.handle(event, now);
                }
                Report::Read { to, reply } => self.deliver(to, reply),
                Report::Fatal(reason) => return Err(reason),
            }
        }
        self.reports = reports;
        for event in self.events.drain(..) {
            node.handle(event, now);
        }
        if now.instant >= node.next_timer() {
            node.handle(Event::Timer, now);
        }
        let effects = node.flush(now);
        self.next_timer = node.next_timer();
        shared.node.publish(&node, &mut self.published);
        drop(node);
        self.execute(effects)?;
        let took = shared.clock.instant().saturating_since(now.instant);
        let sync_time = Duration::from_nanos(self.log.numbers().sync_nanos_recent.get());
        if let Some(is_limit) = self.disk_pace.note_turn(took, sync_time, now.instant) {
            self.runtime.inbox.push(Event::DiskPace { is_limit });
        }
        self.runtime.count(|stats| {
            stats.turns += 1;
            stats.events += count as u64;
            stats.turn_time_max = stats.turn_time_max.max(took);
        });
        Ok(())
    }

    fn execute(&mut self, effects: Effects) -> Result<(), String> {
        let Effects {
            replies,
            messages,
            log,
            store,
            reads,
            scans,
            questions,
            peers,
            notices,
            fatal,
            calls,
            garbage,
            due_hashes,
        } = effects;
        for notice in notices {
            trace(&notice);
        }
        // Jobs for other threads come first, so that these start early.
        if let Some(job) = log {
            self.log.push_all([job]);
        }
        if !store.is_empty() {
            self.store.run_or_push(store);
        }
        if !(calls.is_empty() && garbage.is_empty() && due_hashes.is_empty())
            && let Some(executor) = &mut self.executor
        {
            executor.push(calls, garbage, due_hashes, self.shared.clock.instant());
        }
        if let Some(peers) = peers {
            self.runtime.links.set_format_level(peers.format_level);
            self.runtime.links.set_removed(peers.removed);
            self.runtime.links.set_peers(peers.linked);
        }
        for (to, message) in messages {
            self.runtime.links.send(to, message);
        }
        for (reply_id, reply) in replies {
            // Values that another node has read count here, because the client is connected to
            // this node.
            let reply = self.shared.unread.add_reply(reply);
            self.reply(reply_id, reply);
        }
        for job in reads {
            self.read(job);
        }
        self.readers.run_scans(scans);
        for job in questions {
            self.runtime.inbox.push(self.shared.answerers.answer(
                job,
                &self.shared.node,
                &self.published,
            ));
        }
        self.runtime.links.flush();
        for outbox in &mut self.outboxes {
            outbox.flush();
        }
        fatal.map_or(Ok(()), Err)
    }

    fn read(&mut self, job: ReadJob) {
        let to = job.to;
        if let ReplyTo::Local(reply_id) = to
            && let Some(relay) = ThreadNumber::relay_of(reply_id)
        {
            return self.outboxes[relay].push(Delivery::Read(reply_id, job));
        }
        let Some((reply, damage)) = self.readers.run(job) else {
            return self.runtime.count(|stats| stats.reads_handed_over += 1);
        };
        if let Some(damage) = damage {
            self.runtime.inbox.push(Event::Store(damage));
        }
        self.runtime.count(|stats| stats.reads_inline += 1);
        self.deliver(to, reply);
    }

    fn reply(&mut self, reply_id: ReplyId, reply: Reply) {
        match ThreadNumber::relay_of(reply_id) {
            Some(relay) => self.outboxes[relay].push(Delivery::Reply(reply_id, reply)),
            None => self.runtime.handle.reply_table().reply(reply_id, reply),
        }
    }

    fn deliver(&mut self, to: ReplyTo, reply: Reply) {
        match to {
            ReplyTo::Local(reply_id) => self.reply(reply_id, reply),
            ReplyTo::Task { .. } | ReplyTo::Session { .. } | ReplyTo::SessionStep(_) => {
                unreachable!("the tasks of the node send no gets")
            }
            ReplyTo::Peer { node, id } => {
                self.runtime.links.send(node, PeerMessage::Reply { id, reply, leader: None })
            }
        }
    }

    fn check(&mut self) -> Result<(), String> {
        self.update_rotation();
        self.check_disk();
        self.pass_probes();
        self.check_threads()?;
        self.fail_overdue_requests();
        Ok(())
    }

    fn update_rotation(&mut self) {
        let epoch = self.published.epoch;
        if self.rotation_epoch.replace(epoch) == Some(epoch) {
            return;
        }
        let node = self.shared.node.lock();
        let rotation = Rotation::of(node.id(), node.control());
        drop(node);
        let lead_bytes = rotation.checkpoint_lead(self.runtime.memory.checkpoint_bytes);
        self.readers.store().set_checkpoint_lead(lead_bytes);
        *self.runtime.rotation.lock().expect("no thread panics with this lock") = rotation;
    }

    fn pass_probes(&self) {
        let has_peers = self.shared.node.lock().control().members().nth(1).is_some();
        let sample = self.runtime.probes.sample(has_peers, self.shared.clock.instant());
        if has_peers {
            self.runtime.inbox.push(Event::Probed(sample));
        }
    }

    fn check_disk(&mut self) {
        if let Some(is_low) = self.disk_space.check() {
            self.runtime.inbox.push(Event::DiskRoom { is_low });
        }
        if let Some(space) = self.disk_space.found() {
            let row_bytes = self.readers.store().memory().recent_bytes;
            let is_spent = space.is_reserve_spent(row_bytes, &self.runtime.memory);
            if std::mem::replace(&mut self.is_reserve_spent, is_spent) != is_spent {
                self.runtime.inbox.push(Event::DiskReserve { is_spent });
            }
        }
        self.runtime.disk_space.set(self.disk_space.found());
        let merges = self.readers.store().merge_status();
        let disk = self.disk_space.found().map(|space| DiskUse {
            free_bytes: space.free,
            total_bytes: space.total,
            store_bytes: self.readers.store().disk_bytes() + merges.extra_bytes,
        });
        self.shared.node.lock().note_disk_use(disk);
        self.runtime.store.disk_bytes.set(self.readers.store().disk_bytes());
        self.runtime.store.backlog_bytes.set(merges.backlog_bytes);
        self.runtime.store.garbage_bytes.set(merges.garbage_bytes);
        let advice = self.readers.store().checkpoint_advice();
        if std::mem::replace(&mut self.advice, advice) != advice {
            self.runtime.inbox.push(Event::Store(StoreEvent::Advice(advice)));
        }
    }

    fn check_threads(&mut self) -> Result<(), String> {
        if self.connection_threads.iter().any(Spawner::has_ended) {
            return Err("a connection thread panicked: this is a bug".to_owned());
        }
        if self.executor.as_ref().is_some_and(ExecutorThreads::has_panicked) {
            return Err("a thread of the executor panicked: this is a bug".to_owned());
        }
        let now = self.shared.clock.instant();
        let merges = self.readers.store().merge_status();
        self.compactions.excuse(self.store.watch(), merges.read_bytes + merges.minor_steps, now);
        for (name, watch) in [("log", self.log.watch()), ("apply", self.store.watch())] {
            let busy = watch.busy(now);
            if busy > STUCK_AFTER {
                return Err(format!(
                    "the {name} thread has been blocked by the disk for {} s: the process ends so \
                     that other nodes take over; check the disk",
                    busy.as_secs()
                ));
            }
        }
        Ok(())
    }

    fn fail_overdue_requests(&mut self) {
        self.checked_at.push_back(self.shared.clock.instant());
        if self.checked_at.len() <= OVERDUE_CHECKS {
            return;
        }
        let moment = self.checked_at.pop_front().expect("it is not empty");
        self.runtime.handle.reply_table().fail_overdue(moment);
        let idle = self.executor.as_ref().map_or(0, |executor| executor.idle_count(moment));
        for outbox in self.outboxes.iter_mut().skip(idle) {
            outbox.push(Delivery::FailOverdue(moment));
        }
    }
}

/// Waits until the threads have passed on what has arrived at their sockets.
async fn read_sockets(threads: &[Spawner]) {
    let run_ready_tasks = |()| async {
        // The first yield polls the sockets. The second runs the tasks that their readers have
        // woken.
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
    };
    let calls: Vec<_> = threads.iter().map(|thread| thread.call(run_ready_tasks)).collect();
    let deadline = tokio::time::Instant::now() + CATCH_UP_TIME_MAX;
    for call in calls {
        let _ = tokio::time::timeout_at(deadline, call).await;
    }
}

/// Logs a message of the node under the node's module name.
fn trace(notice: &Notice) {
    macro_rules! event {
        ($level:ident) => {
            tracing::event!(
                target: "flotilla_node",
                tracing::Level::$level,
                shard = notice.group.map(tracing::field::display),
                replica = notice.replica.map(tracing::field::display),
                peer = notice.peer.as_deref(),
                "{}",
                notice.line
            )
        };
    }
    match notice.level {
        NoticeLevel::Debug => event!(DEBUG),
        NoticeLevel::Info => event!(INFO),
        NoticeLevel::Warning => event!(WARN),
        NoticeLevel::Error => event!(ERROR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_host::clock::Clock;

    #[test]
    fn job_is_stuck_only_if_compactions_make_no_progress() {
        let (watch, mut compactions) = (Watch::default(), CompactionProgress::default());
        let began = watch.begin(&Clock::default());
        let mut busy_after = |minutes: u64, progress| {
            let now = began + Duration::from_secs(60 * minutes);
            compactions.excuse(&watch, progress, now);
            watch.busy(now).as_secs()
        };
        assert_eq!([busy_after(1, 5), busy_after(20, 9), busy_after(21, 9)], [0, 0, 60]);
        watch.end();
        assert_eq!([busy_after(22, 10), busy_after(23, 10)], [0, 0], "an idle thread stays idle");
    }
}
