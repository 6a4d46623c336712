//! Threads for reads that wait for the disk. They start on demand and end when they are idle.
//!
//! A thread that takes a task wakes or starts another one if more tasks wait. Fast tasks therefore
//! need few threads, and the pool grows with the latency of the disk. The thread that was idle for
//! the shortest time is woken first, so that surplus threads end under a light load too.

use super::report_panic;
use crate::mailbox::Mailbox;
use flotilla_types::Space;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// A thread ends after this time without tasks, unless it is the last one.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The most threads that were woken or started and do not run yet.
const WAKING_MAX: usize = 4;
const STACK_BYTES: usize = 512 << 10;

/// The lanes take turns, so a long queue in one does not starve another. The store gets every
/// second turn.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lane {
    /// Gets, scans and pages.
    Requests,
    /// The steps of the searches in one database.
    Database(Space),
    /// Prefetches, snapshots, scrubs and the indexer.
    Store,
}

type Task = Box<dyn FnOnce(&Mailbox) + Send>;

pub(super) struct Pool {
    name: &'static str,
    threads_max: usize,
    idle_time: Duration,
    mailbox: Arc<Mailbox>,
    state: Mutex<State>,
    thread_ended: Condvar,
}

/// Invariant: an open pool has at least one thread, so it works even if no other can be started.
#[derive(Default)]
struct State {
    store: VecDeque<Task>,
    clients: [VecDeque<Task>; Space::COUNT],
    /// In all lanes.
    tasks: usize,
    is_turn_of_store: bool,
    /// The position among `clients` of the lane that had the last turn.
    last_client: usize,
    threads: usize,
    /// Parked threads, the most recent last. The caller that wakes one removes it.
    idle: Vec<Thread>,
    waking: usize,
    is_closed: bool,
}

impl Pool {
    pub(super) fn start(
        name: &'static str,
        threads_max: usize,
        mailbox: &Arc<Mailbox>,
    ) -> Arc<Pool> {
        Pool::with_idle_time(name, threads_max, IDLE_TIME, mailbox)
    }

    fn with_idle_time(
        name: &'static str,
        threads_max: usize,
        idle_time: Duration,
        mailbox: &Arc<Mailbox>,
    ) -> Arc<Pool> {
        let state = Mutex::new(State { threads: 1, waking: 1, ..State::default() });
        let pool = Arc::new(Pool {
            name,
            threads_max,
            idle_time,
            mailbox: Arc::clone(mailbox),
            state,
            thread_ended: Condvar::new(),
        });
        pool.spawn().expect("threads can be started while the process starts");
        pool
    }

    /// A closed pool drops the task.
    pub(super) fn push(self: &Arc<Self>, lane: Lane, task: impl FnOnce(&Mailbox) + Send + 'static) {
        let task = Box::new(task);
        let mut state = self.lock();
        if !state.is_closed {
            state.push(lane, task);
            self.wake_another(state);
        }
    }

    pub(super) fn threads(&self) -> usize {
        self.lock().threads
    }

    /// Ends the threads after the waiting tasks.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        while let Some(thread) = state.idle.pop() {
            state.waking += 1;
            thread.unpark();
        }
    }

    /// Closes the pool, and waits until all tasks are done.
    pub(super) fn finish(&self) {
        self.close();
        drop(self.thread_ended.wait_while(self.lock(), |state| state.threads > 0));
    }

    /// Wakes or starts a thread, unless enough are about to run.
    fn wake_another(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.waking >= state.tasks.min(WAKING_MAX) {
            return;
        }
        if let Some(thread) = state.idle.pop() {
            state.waking += 1;
            drop(state);
            thread.unpark();
        } else if state.threads < self.threads_max {
            state.threads += 1;
            state.waking += 1;
            drop(state);
            if self.spawn().is_err() {
                self.cancel_start();
            }
        }
    }

    /// The system has refused another thread. The existing ones take its tasks.
    fn cancel_start(&self) {
        let mut state = self.lock();
        state.threads -= 1;
        match state.idle.pop() {
            Some(thread) => thread.unpark(),
            None => state.waking -= 1,
        }
        self.thread_ended.notify_all();
    }

    fn spawn(self: &Arc<Self>) -> io::Result<()> {
        let pool = Arc::clone(self);
        let builder = thread::Builder::new().name(self.name.to_owned()).stack_size(STACK_BYTES);
        builder.spawn(move || pool.work()).map(drop)
    }

    fn work(self: &Arc<Self>) {
        let mut state = self.lock();
        state.waking -= 1;
        let mut is_surplus = false;
        loop {
            if let Some(task) = state.next_task() {
                self.wake_another(state);
                report_panic(self.name, &self.mailbox, task);
                is_surplus = false;
                state = self.lock();
            } else if state.is_closed || is_surplus {
                state.threads -= 1;
                return self.thread_ended.notify_all();
            } else {
                let parked_at = Instant::now();
                state = self.park(state);
                // A thread that does not run yet may still fail to start.
                is_surplus =
                    state.threads - state.waking > 1 && parked_at.elapsed() >= self.idle_time;
            }
        }
    }

    /// Waits for a task, at most for the idle time.
    fn park<'a>(&'a self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let current = thread::current();
        let id = current.id();
        state.idle.push(current);
        drop(state);
        thread::park_timeout(self.idle_time);
        let mut state = self.lock();
        match state.idle.iter().position(|idle| idle.id() == id) {
            Some(place) => drop(state.idle.remove(place)),
            None => state.waking -= 1,
        }
        state
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn push(&mut self, lane: Lane, task: Task) {
        let queue = match lane {
            Lane::Requests => &mut self.clients[0],
            Lane::Database(database) => &mut self.clients[database.index()],
            Lane::Store => &mut self.store,
        };
        queue.push_back(task);
        self.tasks += 1;
    }

    fn next_task(&mut self) -> Option<Task> {
        let has_clients = self.tasks > self.store.len();
        self.tasks = self.tasks.checked_sub(1)?;
        if !self.store.is_empty() && (self.is_turn_of_store || !has_clients) {
            self.is_turn_of_store = false;
            return self.store.pop_front();
        }
        self.is_turn_of_store = true;
        (0..Space::COUNT).find_map(|_| {
            self.last_client = (self.last_client + 1) % Space::COUNT;
            self.clients[self.last_client].pop_front()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::threads::tests::{Gate, wait_until};
    use std::sync::mpsc;

    #[test]
    fn pool_grows_to_its_limit_and_shrinks_to_one_thread() {
        let pool = Pool::with_idle_time("test", 12, Duration::from_millis(10), &Arc::default());
        for _ in 0..2 {
            let gate = Gate::closed();
            for _ in 0..40 {
                let gate = gate.clone();
                pool.push(Lane::Requests, move |_| gate.pass());
            }
            wait_until(|| gate.arrived() >= 12);
            assert_eq!(pool.threads(), 12);
            gate.open();
            wait_until(|| gate.arrived() == 40 && pool.threads() == 1);
        }
        pool.finish();
    }

    #[test]
    fn lanes_take_turns() {
        let pool = Pool::start("test", 1, &Arc::default());
        let gate = Gate::closed();
        let first = gate.clone();
        pool.push(Lane::Store, move |_| first.pass());
        wait_until(|| gate.arrived() == 1);
        let (sender, order) = mpsc::channel();
        for name in "ssssrr".chars() {
            let lane = if name == 's' { Lane::Store } else { Lane::Requests };
            let sender = sender.clone();
            pool.push(lane, move |_| sender.send(name).expect("the test waits"));
        }
        gate.open();
        pool.finish();
        assert_eq!(order.try_iter().collect::<String>(), "rsrsss");
    }
}
