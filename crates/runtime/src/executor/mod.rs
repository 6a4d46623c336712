//! The threads of the executors (docs/decisions/0090-several-executors.md).
//!
//! Each executor has a thread, and reaches the node through a relay as connections do. One more
//! thread runs the slow calls of all, so that these delay no others. All sleep without calls.

mod cached;
mod dispatch;
mod host;
mod local_store;

pub(super) use local_store::SubscriberCounter;

use crate::relay::Relay;
use dispatch::Dispatcher;
use flotilla_executor::{Executor, Options, SharedState, Stats};
use flotilla_host::async_thread::AsyncThread;
use flotilla_node::RowSource;
use flotilla_protocol::call::CallJob;
use flotilla_types::{Instant, Key, Rng, ShardId};
use host::{ExecutorHost, run_slow_calls};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Scripts nest calls between Lua and Rust. Only the used part of a stack takes memory.
const STACK_BYTES: usize = 32 << 20;
/// All requests for a call end within this time.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// The loop cannot keep more executors busy.
const EXECUTORS_MAX: usize = 4;
/// Each executor compiles its own scripts, and its part of their memory must hold them.
const BUDGET_BYTES_PER_EXECUTOR: usize = 256 << 20;

pub(super) fn executor_count(connection_threads: usize, budget_bytes: usize) -> usize {
    connection_threads.min(budget_bytes / BUDGET_BYTES_PER_EXECUTOR).clamp(1, EXECUTORS_MAX)
}

/// Dropping it ends the threads.
pub(super) struct ExecutorThreads {
    threads: Vec<AsyncThread>,
    /// One for each executor.
    queues: Vec<mpsc::UnboundedSender<Work>>,
    dispatcher: Dispatcher,
    busy_until: Instant,
}

/// The effects of one turn.
#[derive(Default)]
struct Work {
    calls: Vec<CallJob>,
    garbage: Vec<ShardId>,
    due_hashes: Vec<Key>,
}

impl ExecutorThreads {
    /// Starts one executor for each relay.
    pub(super) fn start(
        relays: Vec<Relay>,
        store: Arc<dyn RowSource>,
        options: Options,
        stats: Arc<Stats>,
    ) -> io::Result<ExecutorThreads> {
        let count = relays.len();
        let slow = AsyncThread::with_stack("slow-calls", STACK_BYTES)?;
        let (slow_jobs, slow_queue) = mpsc::unbounded_channel();
        let state_bytes = options.scripts_bytes_max;
        slow.spawner().spawn(move |()| run_slow_calls(slow_queue, state_bytes));
        let shared = SharedState::new(&options, stats);
        let mut rng = Rng::new(options.seed);
        let mut threads = Vec::new();
        let mut queues = Vec::new();
        for relay in relays {
            let options = Options {
                quick_bytes_max: options.quick_bytes_max / count,
                scripts_bytes_max: state_bytes / count,
                seed: rng.next_u64(),
                ..options
            };
            let store = Arc::clone(&store);
            let slow_jobs = slow_jobs.clone();
            let shared = shared.clone();
            let (queue, arrivals) = mpsc::unbounded_channel();
            let thread = AsyncThread::with_stack("executor", STACK_BYTES)?;
            thread.spawner().spawn(move |()| async move {
                let (node, relaying) = relay.attach();
                let host = Rc::new(ExecutorHost::new(node, store, slow_jobs));
                let executor = Executor::sharing(host.clone(), options, shared);
                // The relay comes last, so that the commits of a pass leave before the next pass.
                tokio::join!(biased; receive(arrivals, &executor, &host), executor.run(), relaying);
            });
            threads.push(thread);
            queues.push(queue);
        }
        // It ends last, because a slow run may be waiting for its executor.
        threads.push(slow);
        let dispatcher = Dispatcher::new(count);
        Ok(ExecutorThreads { threads, queues, dispatcher, busy_until: Instant::ZERO })
    }

    pub(super) fn push(
        &mut self,
        calls: Vec<CallJob>,
        garbage: Vec<ShardId>,
        due_hashes: Vec<Key>,
        now: Instant,
    ) {
        self.busy_until = now + IDLE_AFTER;
        let mut shares: [Work; EXECUTORS_MAX] = Default::default();
        // Only the first executor sweeps and purges, so nothing is done twice.
        shares[0] = Work { calls: Vec::new(), garbage, due_hashes };
        for call in calls {
            shares[self.dispatcher.choose(&call)].calls.push(call);
        }
        for (queue, work) in self.queues.iter().zip(shares) {
            if !(work.calls.is_empty() && work.garbage.is_empty() && work.due_hashes.is_empty()) {
                // If the thread has panicked, the loop notices that and ends.
                let _ = queue.send(work);
            }
        }
    }

    /// The number of executors if they are all idle, and otherwise 0.
    pub(super) fn idle_count(&self, now: Instant) -> usize {
        if now >= self.busy_until { self.queues.len() } else { 0 }
    }

    pub(super) fn has_panicked(&self) -> bool {
        self.threads.iter().any(|thread| thread.spawner().has_ended())
    }
}

async fn receive(
    mut arrivals: mpsc::UnboundedReceiver<Work>,
    executor: &Executor,
    host: &ExecutorHost,
) {
    while let Some(Work { calls, garbage, due_hashes }) = arrivals.recv().await {
        for call in calls {
            executor.submit(call);
        }
        host.note_garbage(garbage);
        executor.purge_hashes(due_hashes);
    }
}
