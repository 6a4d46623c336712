//! Runs calls that need more time or memory on a second thread, one at a time. They delay only
//! each other, and calls with their keys.
//!
//! Each run has ten times the time of the last, up to the limit of a call. Shorter runs go first.
//! While no other call waits, a run gets that time without starting again.

use super::batch::Member;
use super::cache::Cache;
use super::passes::QUICK_TIME;
use super::rows::Rows;
use super::slow_thread::{Claim, SlowThread};
use super::waiting_rows::{WaitLimits, WaitingRows};
use super::{Event, PendingCall, Scheduler};
use crate::fetch::Fetched;
use crate::stats;
use flotilla_commands::{
    Attempt, CallLimits, CallReply, CallRequest, Commits, Delay, Environment, KeyList, LocalStore,
    Pass, Scripts,
};
use flotilla_types::{EventClasses, Instant, Key, Timestamp};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

pub(super) struct SlowLane {
    /// By overruns and number. Calls with a reservation go first, because other writers wait.
    waiting: BTreeMap<(u32, u64), Box<PendingCall>>,
    /// Also while the next run reserves its keys.
    is_running: bool,
    /// The call of that run. At its deadline it is answered, while its outcome is still certain.
    running: Option<Box<PendingCall>>,
    thread: Arc<Mutex<SlowThread>>,
    /// The number by which the thread knows this executor.
    executor: usize,
    has_claim: bool,
    has_thread: bool,
}

/// A pass with one call.
pub struct SlowRun {
    request: Arc<CallRequest>,
    cache: Cache,
    lists: Vec<Arc<KeyList>>,
    limits: CallLimits,
    format_level: u32,
    keyspace_events: Option<EventClasses>,
    now_micros: u64,
    node_time: Timestamp,
    seed: u64,
    locks_premises: bool,
    time_max: Duration,
    waits: WaitLimits,
    /// Set while other calls wait for the thread.
    has_rivals: Arc<AtomicBool>,
}

pub struct SlowResult {
    result: Result<CallReply, Delay>,
    keys: Vec<Key>,
    commits: Commits,
    fetched: Fetched,
    cpu_time: Duration,
    script_bytes: usize,
}

impl SlowLane {
    pub(super) fn new(thread: Arc<Mutex<SlowThread>>) -> SlowLane {
        let executor = thread.lock().expect("no holder of this lock panics").add_executor();
        SlowLane {
            waiting: BTreeMap::new(),
            is_running: false,
            running: None,
            thread,
            executor,
            has_claim: false,
            has_thread: false,
        }
    }

    pub(super) fn thread(&self) -> MutexGuard<'_, SlowThread> {
        self.thread.lock().expect("no holder of this lock panics")
    }

    fn update_claim(&mut self, waker: &Waker) {
        let claim = self.waiting.first_key_value().map(|((overruns, _), call)| Claim {
            first: (*overruns, call.id),
            calls: self.waiting.len(),
            waker: waker.clone(),
        });
        if self.has_claim || claim.is_some() {
            self.has_claim = claim.is_some();
            self.thread().set_claim(self.executor, claim);
        }
    }

    fn has_holder(&self) -> bool {
        self.waiting.values().next().is_some_and(|call| call.held.is_some())
    }

    /// Takes the calls that would run after the first `count` of the node.
    pub(super) fn take_surplus(&mut self, count: usize) -> impl Iterator<Item = Box<PendingCall>> {
        let count = self.thread().share_of(self.executor, count);
        (count..self.waiting.len()).filter_map(|_| Some(self.waiting.pop_last()?.1))
    }

    pub(super) fn take_if(
        &mut self,
        matches: &impl Fn(&PendingCall) -> bool,
    ) -> impl Iterator<Item = Box<PendingCall>> {
        self.waiting.extract_if(.., move |_, call| matches(call)).map(|(_, call)| call)
    }

    /// The call that was about to run did not get its keys.
    pub(super) fn cancel_run(&mut self) {
        self.is_running = false;
    }

    pub(super) fn take_overdue_run(&mut self, now: Instant) -> Option<Box<PendingCall>> {
        self.running.take_if(|call| now >= call.deadline)
    }
}

impl SlowRun {
    /// `scripts` belongs to the calling thread.
    pub fn run(self, local_store: &dyn LocalStore, scripts: &Scripts) -> SlowResult {
        let mut pass = Pass::new(Environment {
            local_store,
            scripts,
            limits: &self.limits,
            format_level: self.format_level,
        });
        pass.record_events(self.keyspace_events);
        pass.stop_at(self.waits.until);
        let cpu_time = || local_store.cpu_time().unwrap_or_default();
        let cpu_start = cpu_time();
        // This thread does not see the queue. The checks find other commits.
        let rows = Rows::new(&self.cache, local_store, &self.lists, &|_| false);
        let source = WaitingRows::new(rows, local_store, self.waits, &self.has_rivals);
        let result = pass.run(&Attempt {
            request: &self.request,
            source: &source,
            now_micros: self.now_micros,
            node_time: self.node_time,
            seed: self.seed,
            time_max: self.time_max,
            is_repeated: true,
            locks_premises: self.locks_premises,
        });
        let keys = pass.last_keys().to_vec();
        SlowResult {
            result,
            keys,
            commits: pass.finish(),
            fetched: source.into_fetched(),
            cpu_time: cpu_time().saturating_sub(cpu_start),
            script_bytes: scripts.bytes(),
        }
    }
}

impl Scheduler {
    pub(super) fn run_slowly(&mut self, mut call: Box<PendingCall>) {
        self.queue.enter_key_queues(&mut call);
        // Other writers must not wait while the thread runs another call, or for unused keys.
        let is_shared = call.held.as_ref().is_some_and(|held| held.is_shared);
        if is_shared
            || !self.can_start_slow_run()
            || self.slow.has_holder()
            || self.slow.thread().is_taken()
        {
            call.held = None;
        }
        let overruns = if call.held.is_some() { 0 } else { call.overruns };
        self.slow.waiting.insert((overruns, call.number), call);
    }

    fn can_start_slow_run(&self) -> bool {
        !self.slow.is_running && self.has_room_for_batches() && self.has_room_for_large_batch()
    }

    /// Starts the next run, unless the thread is busy or its commit would have no room.
    pub(super) fn start_slow_run(&mut self, waker: &Waker) {
        self.slow.update_claim(waker);
        // The end of a large commit wakes only its own executor, so that keeps the thread.
        if self.slow.has_thread
            && !self.slow.is_running
            && (self.has_room_for_large_batch() || !self.flights.has_own())
        {
            self.slow.has_thread = false;
            self.slow.thread().release(self.slow.executor);
        }
        let is_ready = self.slow.has_claim && self.can_start_slow_run();
        if !is_ready || !self.slow.thread().take(self.slow.executor) {
            return;
        }
        let (_, call) = self.slow.waiting.pop_first().expect("a claim has a call");
        self.slow.update_claim(waker);
        self.slow.has_thread = true;
        self.slow.is_running = true;
        if self.queue.has_lost(&call) && call.held.is_none() {
            self.reserve(call, &mut []);
        } else {
            self.begin_slow_run(call);
        }
    }

    pub(super) fn begin_slow_run(&mut self, call: Box<PendingCall>) {
        assert!(self.slow.is_running && self.slow.running.is_none(), "the call has the thread");
        if let Some(held) = &call.held {
            self.renew(&held.reservation);
        }
        self.slow.thread().pace.begin_run(self.host.now());
        stats::add(&self.stats.runs, 1);
        stats::add(&self.stats.slow_runs, 1);
        let host = self.host.clone();
        let now_micros = self.choose_time(&call, &*host.local_store());
        // Other writers wait for its reservation.
        let has_rivals = match call.held {
            Some(_) => Arc::new(AtomicBool::new(true)),
            None => Arc::clone(&self.slow.thread().has_claims),
        };
        let result = host.run_slowly(SlowRun {
            request: call.request.clone(),
            cache: self.cache.clone(),
            lists: call.lists.clone(),
            limits: self.options.limits,
            format_level: host.format_level(),
            keyspace_events: host.keyspace_events(),
            now_micros,
            node_time: host.agreed_time(),
            seed: call.seed,
            locks_premises: call.locks_premises,
            time_max: QUICK_TIME * 10u32.saturating_pow(call.overruns),
            has_rivals,
            waits: WaitLimits {
                keys_max: call.waits_max(),
                page_bytes_max: self.options.fetch_bytes_max,
                until: call.last_commit,
            },
        });
        self.slow.running = Some(call);
        self.spawn(async move { Event::RanSlowly(Box::new(result.await)) });
    }

    pub(super) fn handle_slow_result(&mut self, run: SlowResult) {
        let call = self.slow.running.take();
        self.slow.is_running = false;
        self.slow.thread().script_bytes.set(&self.stats.script_bytes, run.script_bytes);
        let Some(mut call) = call else { return };
        call.cpu_time += run.cpu_time;
        self.slow.thread().pace.end_run(call.id, run.result.is_ok(), self.host.now());
        self.shed_slow_calls(&call, &run.result);
        if self.host.now() >= call.last_commit {
            return self.answer_late(call);
        }
        if !run.fetched.rows.is_empty() {
            call.pins.extend(self.keep(run.fetched).ok());
        }
        self.queue.leave_key_queues(&mut call);
        call.note_run(&run.keys);
        match run.result {
            Ok(reply) => self.start_batches(vec![Member { call, reply, position: 0 }], run.commits),
            Err(delay) => {
                self.queue.enter_key_queues(&mut call);
                self.handle_delay(call, delay);
            }
        }
    }
}
