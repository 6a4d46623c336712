//! Watches, backups and restores. Their clients are tasks, which the world polls when a reply or a
//! timer is due.

mod archives;
pub mod backups;
mod standby;
mod truth;
mod watchers;

use crate::checkers::Violation;
use crate::clients::history::Moment;
use crate::machine::network::HostNumber;
use crate::reactor::{Output, Promise, Reactor};
use crate::world::{SimEvent, Waiter, World};
use flotilla_feed::Block;
use flotilla_gateway::{Gateway, Pending};
use flotilla_node::{Event, ReplyId};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::{ClusterId, GroupId, Instant, NodeId, PlantedFault, Rng, ShardId, Timestamp};
use std::cell::{Cell, RefCell};
use std::future::{poll_fn, ready};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
pub(crate) use truth::Truth;

pub(crate) const WATCH: &str = "watch";
pub const BACKUP: &str = "backup";
/// After the end of the faults.
const FINISH_TIME_MAX: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Feeds {
    tasks: Vec<Option<Task>>,
    pub(crate) truth: Rc<RefCell<Truth>>,
    /// The tasks must complete their work, and end.
    is_ending: Rc<Cell<bool>>,
    /// The longest complete backup.
    backup: Rc<RefCell<Vec<Block>>>,
    archive: Rc<archives::Bucket>,
}

struct Task {
    property: &'static str,
    port: Rc<Port>,
    future: Pending<Result<(), String>>,
    /// Its earliest event in the queue.
    due: Moment,
}

/// Connects a task with the world.
pub struct Port {
    truth: Rc<RefCell<Truth>>,
    is_ending: Rc<Cell<bool>>,
    rng: RefCell<Rng>,
    reactor: Reactor,
    /// See [`World::time_lost`].
    is_time_lost: Cell<bool>,
    host: Cell<HostNumber>,
    /// Steps of a restore that may arrive again.
    steps: RefCell<Vec<Request>>,
    hosts: u64,
    page_bytes: u32,
    format_level: u32,
    plant: Option<PlantedFault>,
}

impl Port {
    /// These clients have the true time.
    fn moment(&self) -> Moment {
        Moment(self.now().as_nanos())
    }

    fn below(&self, end: u64) -> u64 {
        self.rng.borrow_mut().below(end)
    }

    fn sleep(&self, ms_max: u64) -> Pending<()> {
        self.sleep_until(self.now() + Duration::from_millis(1 + self.below(ms_max)))
    }

    /// Moves to any node.
    async fn reconnect(&self) {
        self.host.set(self.below(self.hosts) as usize);
        self.sleep(30).await;
    }

    /// Drops the work at a random moment, unless it ends before.
    async fn interrupt<T>(&self, ms_max: u64, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, mut timer) = (std::pin::pin!(work), self.sleep(ms_max));
        poll_fn(|cx| {
            if timer.as_mut().poll(cx).is_ready() {
                Poll::Ready(None)
            } else {
                work.as_mut().poll(cx).map(Some)
            }
        })
        .await
    }
}

impl Gateway for Port {
    fn send(&self, request: Request, terms: PackedTerms, timeout: Duration) -> Pending<Reply> {
        if let Request::WriteShard(..) = request {
            let mut steps = self.steps.borrow_mut();
            steps.push(request.clone());
            let late = steps.get(self.below(3 * steps.len() as u64) as usize);
            if let Some(late) = late {
                drop(self.reactor.send(late.clone(), PackedTerms::NONE, timeout));
            }
        }
        // A restore point must be correct without the pause too.
        let request = if matches!(request, Request::Pause(_)) && self.below(4) == 0 {
            Request::Pause(0)
        } else {
            request
        };
        self.reactor.send(request, terms, timeout)
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        if instant <= self.now() { Box::pin(ready(())) } else { self.reactor.sleep_until(instant) }
    }

    fn now(&self) -> Instant {
        self.reactor.now()
    }

    fn time(&self) -> Timestamp {
        Timestamp(self.moment().0 / 1_000_000)
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.reactor.route_of(group)
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn slots(&self) -> Arc<SlotMap> {
        self.reactor.slots()
    }

    fn is_dropped(&self, shard: ShardId) -> bool {
        self.reactor.is_dropped(shard)
    }

    fn format_level(&self) -> u32 {
        self.format_level
    }

    fn page_bytes(&self) -> u32 {
        self.page_bytes
    }

    /// As on a local network, or as on a long link.
    fn copy_bytes(&self) -> u32 {
        if self.page_bytes.ilog2().is_multiple_of(2) {
            0
        } else {
            (16 * self.page_bytes).min(64 << 10)
        }
    }

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.plant == Some(fault)
    }
}

impl World {
    pub(crate) fn start_feeds(&mut self) {
        let watchers = if self.calls.is_some() { 1 } else { 3 };
        for _ in 0..watchers {
            self.spawn(WATCH, watchers::watch);
        }
        let longest = Rc::clone(&self.feeds.backup);
        // Sweeps must follow the backup that is restored.
        let latest = self.calls.as_ref().map(|_| Moment(0) + self.scenario.fault_time * 2 / 3);
        self.spawn(BACKUP, |port| backups::back_up(port, longest, latest));
        if archives::is_in(&self.scenario) {
            for is_second in [false, true] {
                let bucket = Rc::clone(&self.feeds.archive);
                self.spawn(BACKUP, |port| archives::follow(port, bucket, is_second));
            }
        }
    }

    pub fn spawn<F: Future<Output = Result<(), String>> + 'static>(
        &mut self,
        property: &'static str,
        task: impl FnOnce(Rc<Port>) -> F,
    ) {
        let mut rng = self.rng.clients.fork();
        let port = Rc::new(Port {
            truth: Rc::clone(&self.feeds.truth),
            is_ending: Rc::clone(&self.feeds.is_ending),
            page_bytes: 1 << rng.between(8, 13),
            rng: rng.into(),
            reactor: Reactor::new(Arc::new(SlotMap::even(self.scenario.shards))),
            is_time_lost: Cell::new(false),
            host: Cell::new(0),
            steps: RefCell::default(),
            hosts: self.hosts.len() as u64,
            format_level: self.scenario.formats.max,
            plant: self.scenario.plant,
        });
        self.schedule(Duration::from_millis(1_500), SimEvent::Poll(self.feeds.tasks.len()));
        self.feeds.tasks.push(Some(Task {
            property,
            future: Box::pin(task(Rc::clone(&port))),
            port,
            due: Moment(0),
        }));
    }

    pub(crate) fn poll_task(&mut self, number: usize) {
        let Some(mut task) = self.feeds.tasks[number].take() else { return };
        let (port, host) = (Rc::clone(&task.port), task.port.host.get());
        let node = self.hosts[host].running().map(|running| &running.node);
        port.reactor.advance(Instant::from_nanos(self.now.0), node);
        port.is_time_lost.set(self.time_lost.is_some());
        if let Poll::Ready(result) = port.reactor.poll(|cx| task.future.as_mut().poll(cx)) {
            return result.unwrap_or_else(|detail| self.fail(task.property, detail));
        }
        for output in port.reactor.take_outputs() {
            let Output::Request(request, terms, timeout, _, promise) = output else {
                unreachable!("these clients only send requests")
            };
            let reply_id = self.add_waiter(Waiter::Task(number, promise), host);
            self.trace.note(self.now, "task", &[number as u64, reply_id], || {
                format!("task {number} asks n{}: {request:?}", host + 1)
            });
            self.deliver(
                host,
                Event::Request {
                    reply_id: ReplyId(reply_id),
                    recipient: None,
                    request,
                    terms,
                    expires: self.hosts[host].clock.now(self.now).instant + timeout,
                },
            );
            self.schedule(
                if self.is_member(host) {
                    timeout + Duration::from_secs(1)
                } else {
                    Duration::from_millis(1)
                },
                SimEvent::TimeOut(reply_id),
            );
        }
        port.reactor.remove_cancelled_timers();
        let timer = port.reactor.next_timer().map(|instant| Moment(instant.as_nanos()));
        if let Some(at) = timer.filter(|at| task.due <= self.now || *at < task.due) {
            task.due = at;
            self.queue.push(at, SimEvent::Poll(number));
        }
        self.feeds.tasks[number] = Some(task);
    }

    pub(crate) fn answer_task(
        &mut self,
        number: usize,
        promise: &Promise<Reply>,
        reply: Option<&Reply>,
    ) {
        self.trace.note(self.now, "task answer", &[number as u64], || {
            format!("task {number}: {reply:?}")
        });
        promise.resolve(reply.cloned().unwrap_or_else(|| {
            Reply::Failed(Failure::unknown(FailureReason::Timeout, "no reply"))
        }));
        self.schedule(Duration::ZERO, SimEvent::Poll(number));
    }

    /// Call this when faults and load have ended. All tasks must complete.
    pub fn finish_tasks(&mut self) {
        let deadline = self.now + FINISH_TIME_MAX;
        self.feeds.is_ending.set(true);
        while let Some(task) =
            self.feeds.tasks.iter().flatten().next().filter(|_| self.violation.is_none())
        {
            if self.now > deadline {
                self.fail(task.property, "a client does not reach the final state without faults");
            }
            // A quorum may need a snapshot, which the rate limit holds back.
            if self.scenario.family.reshards() {
                self.undo_operator_requests();
            }
            self.run_until(self.now + Duration::from_millis(100));
        }
    }

    /// The recorded changes must lead to the rows, and a backup must be restorable.
    pub(crate) fn check_feeds(&mut self) -> Result<(), Violation> {
        if self.feeds.tasks.is_empty() {
            return Ok(());
        }
        self.check_truth().map_err(|detail| Violation::new(WATCH, detail))?;
        // It takes as long as the run itself.
        let may_skip = self.scenario.family.reshards() && !self.scenario.must_restore;
        if may_skip && self.rng.faults.chance(3, 4) {
            return Ok(());
        }
        self.restore_elsewhere()?;
        self.promote_elsewhere()
    }
}
