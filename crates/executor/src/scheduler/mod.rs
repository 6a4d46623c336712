//! Queues calls, runs them in passes, and commits their batches.
//!
//! One future owns all state besides the [`SharedState`]. Requests to the node are tasks, and each
//! ends with an [`Event`].
//!
//! ```text
//! arrivals ─> queue ─> passes ─> commits ─> answer
//!               ^        │          │
//!               └─────── fetches, reservations, slow runs
//! ```
//!
//! Invariants:
//! 1. Only checks decide. Leadership, the cache and reservations affect speed, never results. The
//!    simulation checks that as `serializability`, in the family `calls`.
//! 2. No reply leaves a run before its checks have held. [`Scheduler::answer`] asserts that.
//! 3. A call that may have written never runs again. [`PendingCall::note_run`] asserts that.
#![allow(
    clippy::boxed_local,
    clippy::vec_box,
    reason = "calls and batches move often, so they stay in boxes"
)]

mod arrivals;
mod batch;
mod cache;
mod call;
mod commits;
mod fetches;
mod flights;
mod gathering;
mod passes;
mod premises;
mod queue;
mod recipients;
mod reserving;
mod returns;
mod rows;
mod shared;
mod shedding;
mod slow;
mod slow_thread;
mod slowed;
#[cfg(test)]
mod tests;
mod waiting_rows;
mod watched;

pub use shared::SharedState;
pub use slow::{SlowResult, SlowRun};

use crate::fetch::Fetched;
use crate::pools::CallPools;
use crate::purger::Purger;
use crate::reservation::Grant;
use crate::stats::GaugePart;
use crate::sweeper::sweep;
use crate::{Host, Options, Stats, stats};
use arrivals::Arrivals;
use batch::CommitBatch;
use cache::Cache;
use call::PendingCall;
use fetches::Supply;
use flights::Flights;
use flotilla_commands::Scripts;
use flotilla_gateway::Pending;
use flotilla_protocol::age::AgeClock;
use flotilla_protocol::call::CallJob;
use flotilla_protocol::request::Failure;
use flotilla_types::{Key, Rng, TransactionResult};
use futures_util::StreamExt;
use futures_util::future::join3;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use queue::Queue;
use reserving::Held;
use returns::{Returns, WaitId};
use slow::SlowLane;
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

/// How often late calls are answered and old rows dropped. An idle executor has no timer.
const TICK: Duration = Duration::from_millis(100);

/// A handle of an executor. Passes run within its future, so it needs its own thread.
#[derive(Clone)]
pub struct Executor(Rc<Inbox>);

struct Inbox {
    host: Rc<dyn Host>,
    options: Options,
    shared: SharedState,
    jobs: RefCell<Vec<CallJob>>,
    waker: AtomicWaker,
    purger: Purger,
}

struct Scheduler {
    host: Rc<dyn Host>,
    options: Options,
    stats: Arc<Stats>,
    scripts: Rc<Scripts>,
    rng: Rng,
    tasks: FuturesUnordered<Pending<Event>>,
    arrivals: Arrivals,
    /// For what calls gain after their admission: undeclared keys, lists and unfinished fetches.
    gains: CallPools,
    queue: Queue,
    slow: SlowLane,
    cache: Cache,
    ages: AgeClock,
    flights: Flights,
    returns: Returns,
    /// The earliest time of the next run, in microseconds.
    next_micros: Arc<Mutex<u64>>,
    waiting_calls: GaugePart,
    script_bytes: GaugePart,
    has_timer: bool,
}

/// The end of a task.
enum Event {
    Tick,
    /// The tries of woken clients have waited for each other.
    Gathered,
    RenewalsEnded,
    /// The clients of a commit have had their time to return.
    WaitEnded(WaitId),
    Reserved(Box<PendingCall>, Box<Held>, Result<Grant, Failure>),
    Supplied(Box<PendingCall>, Result<Supply, Failure>),
    RanSlowly(Box<SlowResult>),
    GuessesFetched(Box<CommitBatch>, Result<Fetched, Failure>),
    PremisesFetched(Box<CommitBatch>, Result<Fetched, Failure>),
    Committed(Box<CommitBatch>, Result<TransactionResult, Failure>),
    WatchesChecked(Box<CommitBatch>),
    ConflictFetched(Box<CommitBatch>, Result<Fetched, Failure>),
}

impl Executor {
    /// The only executor of its node.
    pub fn new(host: Rc<dyn Host>, options: Options, stats: Arc<Stats>) -> Executor {
        Executor::sharing(host, options, SharedState::new(&options, stats))
    }

    /// One of several executors. Each needs its own seed.
    pub fn sharing(host: Rc<dyn Host>, options: Options, shared: SharedState) -> Executor {
        let jobs = RefCell::default();
        let purger = Purger::default();
        Executor(Rc::new(Inbox { host, options, shared, jobs, waker: AtomicWaker::new(), purger }))
    }

    /// The result goes to [`Host::answer`].
    pub fn submit(&self, job: CallJob) {
        self.0.jobs.borrow_mut().push(job);
        self.0.waker.wake();
    }

    /// Removes the expired fields of these hashes in the background.
    pub fn purge_hashes(&self, keys: Vec<Key>) {
        self.0.purger.add(keys);
    }

    /// Runs calls, sweeps garbage and purges hashes. It never returns.
    pub fn run(&self) -> impl Future<Output = ()> + use<> {
        let inbox = self.0.clone();
        async move {
            let mut scheduler = Scheduler::new(&inbox);
            let calls = poll_fn(|cx| scheduler.poll(&inbox, cx));
            let host = &*inbox.host;
            join3(calls, sweep(host, &inbox.shared.stats), inbox.purger.run(host)).await;
        }
    }
}

impl Scheduler {
    fn new(inbox: &Inbox) -> Scheduler {
        let options = inbox.options;
        let shared = inbox.shared.clone();
        Scheduler {
            host: inbox.host.clone(),
            options,
            stats: shared.stats,
            scripts: Rc::new(Scripts::new(options.scripts_bytes_max)),
            rng: Rng::new(options.seed),
            tasks: FuturesUnordered::new(),
            arrivals: Arrivals::new(shared.waiting),
            gains: shared.gains,
            queue: Queue::default(),
            slow: SlowLane::new(shared.slow_thread),
            cache: shared.cache,
            ages: AgeClock::default(),
            flights: Flights::new(shared.flights),
            returns: Returns::default(),
            next_micros: shared.next_micros,
            waiting_calls: GaugePart::default(),
            script_bytes: GaugePart::default(),
            has_timer: false,
        }
    }

    /// Runs at most one pass, so that the thread delivers replies between passes.
    fn poll(&mut self, inbox: &Inbox, cx: &mut Context) -> Poll<()> {
        inbox.waker.register(cx.waker());
        for job in inbox.jobs.take() {
            self.admit(job);
        }
        self.handle_events(cx);
        if self.can_run() {
            self.run_pass();
            self.handle_events(cx);
        }
        if self.can_run() {
            cx.waker().wake_by_ref();
        }
        self.waiting_calls.set(&self.stats.waiting_calls, self.arrivals.calls());
        stats::set(&self.stats.waiting_bytes, self.arrivals.bytes() + self.gains.used());
        stats::set(&self.stats.cache_bytes, self.cache.bytes());
        self.script_bytes.set(&self.stats.script_bytes, self.scripts.bytes());
        Poll::Pending
    }

    fn can_run(&self) -> bool {
        self.queue.has_ready() && self.has_room_for_batches()
    }

    /// An executor without commits may always run a pass, so that the others cannot starve it.
    fn has_room_for_batches(&self) -> bool {
        !self.flights.has_own()
            || self.flights.active().commit_bytes <= self.options.waiting_bytes_max
    }

    fn has_room_for_large_batch(&self) -> bool {
        self.flights.active().large_bytes <= self.options.waiting_bytes_max
    }

    fn handle_events(&mut self, cx: &mut Context) {
        loop {
            self.start_timer();
            self.start_slow_run(cx.waker());
            let Poll::Ready(Some(event)) = self.tasks.poll_next_unpin(cx) else { return };
            match event {
                Event::RenewalsEnded => {}
                Event::WaitEnded(id) => self.queue.end_commit(&self.returns.end(id)),
                Event::Tick => self.handle_tick(),
                Event::Gathered => self.handle_gathered(),
                Event::Reserved(call, held, grant) => self.handle_reserved(call, held, grant),
                Event::Supplied(call, supply) => self.handle_supplied(call, supply),
                Event::RanSlowly(result) => self.handle_slow_result(*result),
                Event::GuessesFetched(batch, rows) => self.handle_guesses(batch, rows),
                Event::PremisesFetched(batch, rows) => self.handle_premises(batch, rows),
                Event::Committed(batch, reply) => self.handle_committed(batch, reply),
                Event::WatchesChecked(batch) => self.fetch_conflict(batch),
                Event::ConflictFetched(batch, rows) => self.handle_conflict(batch, rows),
            }
        }
    }

    fn spawn(&mut self, task: impl Future<Output = Event> + 'static) {
        self.tasks.push(Box::pin(task));
    }

    fn after(&mut self, time: Duration, event: Event) {
        let timer = self.host.sleep_until(self.host.now() + time);
        self.spawn(async move {
            timer.await;
            event
        });
    }

    fn start_timer(&mut self) {
        if self.has_timer {
            return;
        }
        if self.arrivals.calls() > 0 || self.cache.bytes() > 0 {
            self.has_timer = true;
            self.after(TICK, Event::Tick);
        }
    }

    fn handle_tick(&mut self) {
        self.has_timer = false;
        let now = self.host.now();
        let mut late = self.take_waiting(|call| call.is_late(now));
        late.extend(self.slow.take_overdue_run(now));
        for call in late {
            self.answer_late(call);
        }
        // A pass may exceed the limit for commits by one call.
        let stalled_max = 2 * self.options.waiting_bytes_max + self.options.limits.new_bytes_max;
        self.flights.find_stalled(|shard| self.host.leads(shard), stalled_max, now);
        self.cache.age(now);
    }
}
