//! The node of a process, as its executor and its clients see it.
//!
//! Few faults hit the short life of a call. So until the healing, the port also fails some requests
//! in the way that a full queue would.

use super::Calls;
use super::clients::{order, pipelines};
use crate::coverage::Capability;
use crate::machine::network::HostNumber;
use crate::reactor::{Output, Promise, Reactor};
use bytes::Bytes;
use flotilla_commands::{CallRequest, LocalRow, LocalStore, NoReplicas, Scripts};
use flotilla_executor::{Host, Options, SlowResult, SlowRun};
use flotilla_gateway::{Gateway, Pending};
use flotilla_node::{LocalRows, Node, RowSource};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::sentinel::Observation;
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::transaction::ShardRead;
use flotilla_redis::sentinel::SentinelNode;
use flotilla_types::{
    ClusterId, Edit, EventClasses, GroupId, IdSet, Instant, Key, Mutation, NodeId, Pages,
    PlantedFault, Purpose, Rng, ShardId, Slots, Stored, Timestamp, Transaction,
};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// One write in this many is refused.
const WRITES_PER_FAILURE: u64 = 30;

/// One batch of a pipeline in this many is too large, so its commands must run one by one.
const BATCHES_PER_REFUSAL: u64 = 8;

pub struct Port {
    pub(super) calls: Rc<Calls>,
    pub(super) options: Options,
    plant: Option<PlantedFault>,
    rng: RefCell<Rng>,
    view: RefCell<View>,
    pub(super) reactor: Rc<Reactor>,
    garbage: RefCell<IdSet<ShardId>>,
    sweeper: Cell<Option<Rc<Promise<ShardList>>>>,
    slow_scripts: Scripts,
    /// The keys whose only worker has left this node.
    pub(super) abandoned_queues: RefCell<BTreeSet<Key>>,
}

type ShardList = Vec<(ShardId, Slots)>;

/// The node at the start of a poll.
pub(super) struct View {
    format_level: u32,
    time: Timestamp,
    agreed_time: Timestamp,
    awaits_clocks: bool,
    led: ShardList,
    rows: LocalRows,
    observation: Option<Observation>,
}

struct SimulatedLocalStore<'a>(&'a Port);

impl View {
    pub(super) fn of(node: &Node, store: &Arc<dyn RowSource>, calls: &Calls) -> View {
        View {
            observation: calls.has_sentinels.then(|| node.view().observation()),
            time: node.time(),
            agreed_time: node.view().time(),
            awaits_clocks: node.view().awaits_clocks(),
            format_level: node.control().format_level,
            led: node.led_shards(),
            rows: node.local_rows(Arc::clone(store)),
        }
    }
}

impl Port {
    pub(super) fn new(
        calls: Rc<Calls>,
        options: Options,
        plant: Option<PlantedFault>,
        reactor: Reactor,
        view: View,
        rng: Rng,
    ) -> Port {
        Port {
            calls,
            options,
            plant,
            rng: RefCell::new(rng),
            view: RefCell::new(view),
            reactor: Rc::new(reactor),
            garbage: RefCell::default(),
            sweeper: Cell::default(),
            abandoned_queues: RefCell::default(),

            slow_scripts: Scripts::new(options.scripts_bytes_max),
        }
    }

    pub(super) fn below(&self, end: u64) -> u64 {
        self.rng.borrow_mut().below(end)
    }

    pub(super) fn sleep_up_to(&self, ms_max: u64) -> Pending<()> {
        self.sleep_until(self.now() + Duration::from_micros(1 + self.below(1_000 * ms_max)))
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.reactor.output(Output::Task(Box::pin(task)));
    }

    pub(super) fn share_rows(&self, host: HostNumber) {
        self.calls.replicas.borrow_mut().insert(host, self.view.borrow().rows.clone());
    }

    pub(super) fn note_garbage(&self, shards: Vec<ShardId>) {
        self.garbage.borrow_mut().extend(shards);
    }

    pub(super) fn set_view(&self, view: View) {
        self.view.replace(view);
        self.wake_sweeper();
    }

    fn wake_sweeper(&self) {
        if self.garbage.borrow().is_empty() {
            return;
        }
        let Some(sweeper) = self.sweeper.take() else { return };
        let shards = self.garbage.take();
        let mut led = self.view.borrow().led.clone();
        led.retain(|(shard, _)| shards.contains(shard));
        sweeper.resolve(led);
    }

    fn should_fail(&self, request: &Request) -> bool {
        request.is_write() && self.calls.injects_failures() && self.below(WRITES_PER_FAILURE) == 0
    }
}

fn is_round_of_search(request: &Request) -> bool {
    matches!(request.shard_read(), Some(ShardRead::Search(read)) if read.scope().is_some())
}

fn is_checked_for_order(request: &Request) -> bool {
    let is_own = |key: &Key| key.as_bytes().starts_with(order::PREFIX.as_bytes());
    request.keys().next().is_some() && request.keys().all(is_own)
}

fn is_sweep(transaction: &Transaction) -> bool {
    let is_garbage = |key: &Key| {
        let purposes = [Purpose::Page, Purpose::Garbage, Purpose::Detached];
        purposes.into_iter().any(|purpose| key.internal_name(purpose).is_some())
    };
    !transaction.is_read_only() && transaction.keys().all(is_garbage)
}

fn is_batch_of_pipeline(request: &Request) -> bool {
    let first_key = match request {
        Request::Call(call) if has_several_commands(&call.body) => call.key.as_ref(),
        // Unlike the commit of an executor, it has no checks.
        Request::Transaction(batch) if batch.checks.is_empty() && batch.mutations().count() > 1 => {
            batch.keys().next()
        }
        _ => None,
    };
    first_key.is_some_and(|key| key.as_bytes().starts_with(pipelines::PREFIX.as_bytes()))
}

fn is_page_patch(write: &Mutation) -> bool {
    matches!(write.as_edit(), Some(Edit::Patch { .. })) && Pages::of_key(&write.key).is_some()
}

fn has_several_commands(call: &Bytes) -> bool {
    CallRequest::decode(call.clone()).is_ok_and(|call| call.commands.len() > 1)
}

impl flotilla_redis::Node for Port {
    fn cached_store(&self) -> Box<dyn LocalStore + '_> {
        if self.below(2) == 0 { self.local_store() } else { Box::new(NoReplicas) }
    }

    fn yield_now(&self) -> Pending<()> {
        self.sleep_up_to(1)
    }
}

impl SentinelNode for Port {
    fn observation(&self) -> Observation {
        self.view.borrow().observation.clone().expect("the run has Sentinels")
    }
}

impl Gateway for Port {
    fn send(&self, request: Request, terms: PackedTerms, timeout: Duration) -> Pending<Reply> {
        if let Some(sweep) = request.transaction().filter(|transaction| is_sweep(transaction)) {
            self.calls.sweeps.borrow_mut().push(sweep.clone());
        }
        if let Request::PutBatch(_, batch) = &request {
            self.calls.put_batches.update(|count| count + 1);
            if batch.clients() > 1 {
                self.calls.note_use(Capability::PutBatch);
            }
        }
        if request.mutations().any(is_page_patch) {
            self.calls.note_use(Capability::PagePatch);
        }
        if request.call().is_some() && self.calls.has_full_executors.get() {
            return Box::pin(ready(Reply::Failed(Failure::executor_is_full())));
        }
        if is_batch_of_pipeline(&request) && self.below(BATCHES_PER_REFUSAL) == 0 {
            let failure = Failure::not_applied(FailureReason::TooLarge, pipelines::BATCH_REFUSAL);
            return Box::pin(ready(Reply::Failed(failure)));
        }
        if self.should_fail(&request) {
            let failure = Failure::not_applied(FailureReason::Overloaded, "injected");
            return Box::pin(ready(Reply::Failed(failure)));
        }
        let may_delay = is_round_of_search(&request) || is_checked_for_order(&request);
        if may_delay && self.calls.injects_failures() && self.below(2) == 0 {
            // Writes then fit between the moments at which the shards answer.
            let delay = self.sleep_up_to(1 << self.below(10));
            let reactor = Rc::clone(&self.reactor);
            return Box::pin(async move {
                delay.await;
                reactor.send(request, terms, timeout).await
            });
        }
        // The node recovers lost replies, so `Services::submit` loses them behind it.
        self.reactor.send(request, terms, timeout)
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.view.borrow().led.iter().any(|(led, _)| *led == shard)
    }

    fn replace_recipient(&self, recipient: Option<Recipient>) -> Option<Recipient> {
        self.reactor.recipient.replace(recipient)
    }

    fn report_departure(&self) {
        self.reactor.output(Output::ClientGaveUp);
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        self.reactor.sleep_until(instant)
    }

    fn now(&self) -> Instant {
        self.reactor.now()
    }

    fn time(&self) -> Timestamp {
        self.view.borrow().time
    }

    fn agreed_time(&self) -> Timestamp {
        self.view.borrow().agreed_time
    }

    fn awaits_clocks(&self) -> bool {
        self.view.borrow().awaits_clocks
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.reactor.route_of(group)
    }

    fn format_level(&self) -> u32 {
        self.view.borrow().format_level
    }

    /// Half of the runs have all events from their start.
    fn keyspace_events(&self) -> Option<EventClasses> {
        let has_events = *self.calls.has_events.get_or_init(|| self.below(2) == 0);
        EventClasses::parse(b"KA").ok().filter(|_| has_events)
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

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.plant == Some(fault)
    }
}

impl Host for Port {
    fn answer(&self, id: u64, reply: Result<Bytes, Failure>) {
        self.reactor.output(Output::Answer(id, reply));
    }

    fn local_store(&self) -> Box<dyn LocalStore + '_> {
        Box::new(SimulatedLocalStore(self))
    }

    fn run_slowly(&self, run: SlowRun) -> Pending<SlowResult> {
        let result = run.run(&SimulatedLocalStore(self), &self.slow_scripts);
        let finished = self.sleep_up_to(50);
        Box::pin(async {
            finished.await;
            result
        })
    }

    fn garbage(&self) -> Pending<ShardList> {
        let (promise, shards) = Promise::pair();
        self.sweeper.set(Some(promise));
        self.wake_sweeper();
        shards
    }
}

impl LocalStore for SimulatedLocalStore<'_> {
    fn row(&self, key: &Key) -> Option<LocalRow> {
        self.0.view.borrow().rows.row(key)
    }

    /// Returns the rows of any replica, which may be stale, or fails.
    fn fetch(&self, keys: &[Key]) -> Option<Vec<Option<Stored>>> {
        if !self.0.calls.must_succeed && self.0.below(WRITES_PER_FAILURE) == 0 {
            return None;
        }
        let replicas = self.0.calls.replicas.borrow();
        let count = 1 + self.0.below(keys.len() as u64) as usize;
        let newest =
            |key| replicas.values().filter_map(|rows| rows.row(key)).max_by_key(|row| row.version);
        keys[..count].iter().map(|key| Some(newest(key)?.stored)).collect()
    }

    fn now(&self) -> Instant {
        self.0.now()
    }

    fn cpu_time(&self) -> Option<Duration> {
        None
    }

    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.0.has_fault(fault)
    }
}
