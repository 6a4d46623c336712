//! The node's loop: one task on the thread that also runs the HTTP server and the links.
//!
//! A turn passes all waiting events to the node, flushes it and executes its effects. Before a
//! turn, the loop lets all other ready tasks run. So all requests and messages that have arrived
//! share the turn, its log write and its messages.

use crate::host::disk_space::DiskSpace;
use crate::runtime::handle::{NodeHandle, Shared};
use crate::runtime::mailbox::Report;
use crate::runtime::threads::{FilesThread, LogThread, Readers, StoreThread, Watch};
use flotilla_node::protocol::message::PeerMessage;
use flotilla_node::protocol::request::{Failure, FailureReason, Reply};
use flotilla_node::turn::effect::{Effects, Notice, NoticeLevel, ReplyTo};
use flotilla_node::turn::event::{Event, StoreEvent};
use flotilla_storage::store::{CheckpointAdvice, StateStore};
use flotilla_types::{Instant, Outcome};
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The process ends if a thread needs longer for one job.
const STUCK_AFTER: Duration = Duration::from_secs(30);
/// If the node does not reply until this time after the deadline, the loop replies with an error.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
/// For checks of the disk, the threads and overdue replies.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Driver<S> {
    shared: Rc<Shared>,
    log: LogThread,
    store: StoreThread,
    readers: Readers<S>,
    disk_space: DiskSpace,
    files: FilesThread,
    merges: MergeProgress,
    /// The last advice that the node got.
    advice: CheckpointAdvice,
    /// Empty between turns. Only the memory is reused.
    reports: Vec<Report>,
    events: VecDeque<Event>,
}

/// The progress of merges at the last check.
#[derive(Default)]
struct MergeProgress(Duration);

impl MergeProgress {
    /// The apply thread may wait for a merge that takes many minutes. While that makes progress,
    /// the disk does not hang.
    fn excuse(&mut self, apply: &Watch, progress: Duration, now: Instant) {
        if std::mem::replace(&mut self.0, progress) != progress {
            apply.restart(now);
        }
    }
}

impl<S: StateStore> Driver<S> {
    pub(crate) fn new(
        handle: &NodeHandle,
        log: LogThread,
        store: StoreThread,
        readers: Readers<S>,
        disk_space: DiskSpace,
    ) -> Driver<S> {
        let (merges, reports, events) = Default::default();
        let mailbox = Arc::clone(&handle.0.mailbox);
        Driver {
            files: FilesThread::start(disk_space.path(), readers.store().clone(), mailbox),
            advice: CheckpointAdvice::default(),
            shared: Rc::clone(&handle.0),
            log,
            store,
            readers,
            disk_space,
            merges,
            reports,
            events,
        }
    }

    /// Runs until [`Shared::stop`], or until the process must end for the returned reason.
    pub(crate) async fn run(mut self) -> Result<Driver<S>, String> {
        let shared = Rc::clone(&self.shared);
        let (mut timer_due, mut check_due) = (shared.clock.instant(), shared.clock.instant());
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        // The first report must have the free space. Otherwise a split could choose this node
        // although its disk is full.
        self.check()?;
        while !shared.is_stopped.get() {
            tokio::select! {
                biased;
                () = shared.inbox.woken() => {}
                () = &mut timer => {}
            }
            if shared.clock.instant() >= timer_due {
                // After a pause, the sockets are read first.
                tokio::task::yield_now().await;
            }
            self.turn()?;
            if timer_due >= check_due {
                check_due = timer_due + CHECK_INTERVAL;
                self.check()?;
            }
            let due = shared.node.borrow().next_timer();
            if due != timer_due || timer.is_elapsed() {
                timer_due = due;
                timer.as_mut().reset(shared.clock.deadline(due));
            }
        }
        Ok(self)
    }

    /// Waits until the threads have finished their jobs, and writes all applied rows to the disk.
    pub(crate) fn finish(mut self) {
        self.files.finish();
        self.log.finish();
        // The apply thread may be waiting for a merge.
        self.readers.store().stop_merging();
        self.store.finish();
        let store = self.readers.finish();
        // The last checkpoints are kept for deletes. The next start applies the log instead.
        if store.checkpoint_advice().remaining.is_some() {
            return;
        }
        if let Err(error) = store.persist() {
            tracing::warn!(
                "the next start applies some entries again: {}",
                crate::error::chain(&error)
            );
        }
    }

    fn turn(&mut self) -> Result<(), String> {
        let shared = Rc::clone(&self.shared);
        let now = shared.clock.now();
        let mut node = shared.node.borrow_mut();
        let mut count = 0;
        // Events come before the timer. After a pause, a waiting heartbeat then prevents an
        // election.
        shared.mailbox.take(&mut self.reports);
        let mut reports = std::mem::take(&mut self.reports);
        for report in reports.drain(..) {
            match report {
                Report::Event(event) => {
                    count += 1;
                    node.handle(event, now);
                }
                Report::Read { to, reply, took } => {
                    self.readers.note(took);
                    self.deliver(to, reply);
                }
                Report::Fatal(reason) => return Err(reason),
            }
        }
        self.reports = reports;
        shared.inbox.take(&mut self.events);
        count += self.events.len();
        for event in self.events.drain(..) {
            node.handle(event, now);
        }
        if now.instant >= node.next_timer() {
            node.handle(Event::Timer, now);
        }
        let effects = node.flush(now);
        drop(node);
        self.execute(effects)?;
        let took = shared.clock.instant().saturating_since(now.instant);
        shared.count(|stats| {
            stats.turns += 1;
            stats.events += count as u64;
            stats.turn_time_max = stats.turn_time_max.max(took);
        });
        Ok(())
    }

    fn execute(&mut self, effects: Effects) -> Result<(), String> {
        let Effects { replies, messages, log, store, reads, scans, peers, notices, fatal } =
            effects;
        for notice in notices {
            trace(&notice);
        }
        // Jobs for other threads come first, so that these start early.
        if let Some(job) = log {
            self.log.push_all([job]);
        }
        if !store.is_empty() {
            self.store.push_all(store);
        }
        if let Some(peers) = peers {
            self.shared.links.set_removed(peers.removed);
            self.shared.links.set_peers(peers.linked);
        }
        for (to, message) in messages {
            self.shared.links.send(to, message);
        }
        if !replies.is_empty() {
            let mut tickets = self.shared.tickets.borrow_mut();
            for (ticket, reply) in replies {
                // Values that another node has read count here, because the client is connected to
                // this node.
                tickets.reply(ticket, self.shared.unread.add_reply(reply));
            }
        }
        for read in reads {
            let to = read.to;
            match self.readers.run(read) {
                Some((reply, damage)) => {
                    if let Some(damage) = damage {
                        self.shared.inbox.push(Event::Store(damage));
                    }
                    self.shared.count(|stats| stats.reads_inline += 1);
                    self.deliver(to, reply);
                }
                None => self.shared.count(|stats| stats.reads_handed_over += 1),
            }
        }
        self.readers.run_scans(scans);
        self.shared.links.flush();
        fatal.map_or(Ok(()), Err)
    }

    fn deliver(&self, to: ReplyTo, reply: Reply) {
        match to {
            ReplyTo::Local(ticket) => self.shared.tickets.borrow_mut().reply(ticket, reply),
            ReplyTo::Task { .. } => unreachable!("it sends no gets"),
            ReplyTo::Peer { node, id } => {
                self.shared.links.send(node, PeerMessage::Reply { id, reply, leader: None })
            }
        }
    }

    /// Checks the free disk space, the threads and overdue replies.
    fn check(&mut self) -> Result<(), String> {
        if let Some(is_low) = self.disk_space.check() {
            self.shared.inbox.push(Event::DiskRoom { is_low });
        }
        self.shared.disk_space.set(self.disk_space.found());
        self.shared.node.borrow_mut().figures_mut().disk_free_bytes =
            self.disk_space.found().map(|space| space.free);
        let advice = self.readers.store().checkpoint_advice();
        if std::mem::replace(&mut self.advice, advice) != advice {
            self.shared.inbox.push(Event::Store(StoreEvent::Advice(advice)));
        }
        let now = self.shared.clock.instant();
        self.merges.excuse(self.store.watch(), self.readers.store().merge_progress(), now);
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
        let mut tickets = self.shared.tickets.borrow_mut();
        let Some(moment) = now.as_nanos().checked_sub(OVERDUE_AFTER.as_nanos() as u64) else {
            return Ok(());
        };
        for overdue in tickets.overdue(Instant::from_nanos(moment)) {
            tracing::error!(
                ticket = overdue.ticket.0,
                "the node did not reply to a request: this is a bug"
            );
            let outcome = if overdue.is_write { Outcome::Unknown } else { Outcome::NotApplied };
            let detail = "the node did not reply in time".to_owned();
            tickets.reply(
                overdue.ticket,
                Reply::Failed(Failure { reason: FailureReason::Timeout, outcome, detail }),
            );
        }
        Ok(())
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
    use crate::host::clock::Clock;

    #[test]
    fn job_is_stuck_only_if_merges_make_no_progress() {
        let (watch, mut merges) = (Watch::default(), MergeProgress::default());
        let began = watch.begin(&Clock::default());
        let mut busy_after = |minutes: u64, progress| {
            let now = began + Duration::from_secs(60 * minutes);
            merges.excuse(&watch, Duration::from_secs(progress), now);
            watch.busy(now).as_secs()
        };
        assert_eq!([busy_after(1, 5), busy_after(20, 9), busy_after(21, 9)], [0, 0, 60]);
        watch.end();
        assert_eq!([busy_after(22, 10), busy_after(23, 10)], [0, 0], "an idle thread stays idle");
    }
}
