//! Runs calls that need more time on a second thread, so that they delay only their own keys.
//!
//! Each run has ten times the time of the last, up to the limit of a call. Shorter runs go first.

use super::batch::Member;
use super::cache::{Cache, Rows};
use super::passes::QUICK_TIME;
use super::{Event, PendingCall, Scheduler};
use crate::stats;
use flotilla_commands::{
    Attempt, CallLimits, CallReply, CallRequest, Commits, Delay, Environment, KeyList, LocalStore,
    Pass, Scripts,
};
use flotilla_types::{Instant, Key, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
pub(super) struct SlowLane {
    /// By overruns and number.
    waiting: BTreeMap<(u32, u64), Box<PendingCall>>,
    is_running: bool,
    /// The call of that run. At its deadline it is answered, while its outcome is still certain.
    running: Option<Box<PendingCall>>,
    script_bytes: usize,
}

/// A pass with one call.
pub struct SlowRun {
    request: Arc<CallRequest>,
    cache: Cache,
    lists: Vec<Arc<KeyList>>,
    limits: CallLimits,
    now_micros: u64,
    node_time: Timestamp,
    seed: u64,
    time_max: Duration,
}

pub struct SlowResult {
    result: Result<CallReply, Delay>,
    keys: Vec<Key>,
    commits: Commits,
    script_bytes: usize,
}

impl SlowLane {
    pub(super) fn script_bytes(&self) -> usize {
        self.script_bytes
    }

    pub(super) fn take_late(&mut self, now: Instant) -> impl Iterator<Item = Box<PendingCall>> {
        let overdue = self.running.take_if(|call| now >= call.deadline);
        let late = self.waiting.extract_if(.., move |_, call| call.is_late(now));
        late.map(|(_, call)| call).chain(overdue)
    }
}

impl SlowRun {
    /// `scripts` belongs to the calling thread.
    pub fn run(self, local_store: &dyn LocalStore, scripts: &Scripts) -> SlowResult {
        let mut pass = Pass::new(Environment { local_store, scripts, limits: &self.limits });
        let result = pass.run(&Attempt {
            request: &self.request,
            // This thread does not see the queue. The checks find other commits.
            source: &Rows {
                cache: &self.cache,
                local_store,
                lists: &self.lists,
                is_busy: &|_| false,
            },
            now_micros: self.now_micros,
            node_time: self.node_time,
            seed: self.seed,
            time_max: self.time_max,
            is_repeated: true,
        });
        let keys = pass.last_keys().to_vec();
        SlowResult { result, keys, commits: pass.finish(), script_bytes: scripts.bytes() }
    }
}

impl Scheduler {
    pub(super) fn run_slowly(&mut self, mut call: Box<PendingCall>) {
        self.queue.enter_key_queues(&mut call);
        self.slow.waiting.insert((call.overruns, call.number), call);
    }

    /// Starts the next run, unless the thread is busy or its commit would have no room.
    pub(super) fn start_slow_run(&mut self) {
        if self.slow.is_running || !self.has_room_for_batches() {
            return;
        }
        let Some((_, call)) = self.slow.waiting.pop_first() else { return };
        self.slow.is_running = true;
        stats::add(&self.stats.runs, 1);
        stats::add(&self.stats.slow_runs, 1);
        let host = self.host.clone();
        let now_micros = self.choose_time(&call, &*host.local_store());
        let result = host.run_slowly(SlowRun {
            request: call.request.clone(),
            cache: self.cache.clone(),
            lists: call.lists.clone(),
            limits: self.options.limits,
            now_micros,
            node_time: host.time(),
            seed: call.seed,
            time_max: QUICK_TIME * 10u32.saturating_pow(call.overruns),
        });
        self.slow.running = Some(call);
        self.spawn(async move { Event::RanSlowly(Box::new(result.await)) });
    }

    pub(super) fn handle_slow_result(&mut self, run: SlowResult) {
        let call = self.slow.running.take();
        self.slow.is_running = false;
        self.slow.script_bytes = run.script_bytes;
        let Some(mut call) = call else { return };
        if self.host.now() >= call.deadline {
            return self.answer_late(call);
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
