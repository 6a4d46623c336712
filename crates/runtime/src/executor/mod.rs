//! The two threads of the executor (docs/decisions/0049-routing-and-reservations.md).
//!
//! The first one runs the executor, which reaches the node through a relay as connections do. The
//! second one runs slow calls, so that these delay no others. Both sleep while there are no calls.

mod cached;
mod host;
mod local_store;

pub(super) use local_store::SubscriberCounter;

use crate::relay::Relay;
use flotilla_executor::{Executor, Options, Stats};
use flotilla_host::async_thread::AsyncThread;
use flotilla_node::RowSource;
use flotilla_protocol::call::CallJob;
use flotilla_types::{Instant, Key, ShardId};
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

/// Dropping it ends both threads.
pub(super) struct ExecutorThreads {
    quick: AsyncThread,
    slow: AsyncThread,
    work: mpsc::UnboundedSender<Work>,
    busy_until: Instant,
}

/// The effects of one turn.
struct Work {
    calls: Vec<CallJob>,
    garbage: Vec<ShardId>,
    due_hashes: Vec<Key>,
}

impl ExecutorThreads {
    pub(super) fn start(
        relay: Relay,
        store: Arc<dyn RowSource>,
        options: Options,
        stats: Arc<Stats>,
    ) -> io::Result<ExecutorThreads> {
        let quick = AsyncThread::with_stack("executor", STACK_BYTES)?;
        let slow = AsyncThread::with_stack("slow-calls", STACK_BYTES)?;
        let (work, arrivals) = mpsc::unbounded_channel();
        let (slow_jobs, slow_queue) = mpsc::unbounded_channel();
        let state_bytes = options.scripts_bytes_max;
        slow.spawner().spawn(move |()| run_slow_calls(slow_queue, state_bytes));
        quick.spawner().spawn(move |()| async move {
            let (node, relaying) = relay.attach();
            let host = Rc::new(ExecutorHost::new(node, store, slow_jobs));
            let executor = Executor::new(host.clone(), options, stats);
            // The relay comes last, so that the commits of a pass leave before the next pass.
            tokio::join!(biased; receive(arrivals, &executor, &host), executor.run(), relaying);
        });
        Ok(ExecutorThreads { quick, slow, work, busy_until: Instant::ZERO })
    }

    pub(super) fn push(
        &mut self,
        calls: Vec<CallJob>,
        garbage: Vec<ShardId>,
        due_hashes: Vec<Key>,
        now: Instant,
    ) {
        self.busy_until = now + IDLE_AFTER;
        // If the thread has panicked, the loop notices that and ends.
        let _ = self.work.send(Work { calls, garbage, due_hashes });
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        now >= self.busy_until
    }

    pub(super) fn has_panicked(&self) -> bool {
        self.quick.spawner().has_ended() || self.slow.spawner().has_ended()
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
