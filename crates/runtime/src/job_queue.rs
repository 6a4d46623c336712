//! A queue from the loop to a thread, which can take all waiting jobs at once.
//!
//! Its length is not limited, because the loop must never block. Other limits apply earlier:
//! requests in flight and unapplied bytes.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// Clones share the queue.
#[derive(Debug)]
pub(crate) struct JobQueue<T> {
    shared: Arc<Shared<T>>,
}

#[derive(Debug)]
struct Shared<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
}

#[derive(Debug)]
struct State<T> {
    jobs: VecDeque<T>,
    waiting: usize,
    closed: bool,
}

/// The result of waiting for jobs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Waited {
    Jobs,
    /// No job arrived before the timeout.
    Idle,
    /// The queue is closed and empty.
    Closed,
}

impl<T> Clone for JobQueue<T> {
    fn clone(&self) -> JobQueue<T> {
        JobQueue { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Default for JobQueue<T> {
    fn default() -> JobQueue<T> {
        let state = Mutex::new(State { jobs: VecDeque::new(), waiting: 0, closed: false });
        JobQueue { shared: Arc::new(Shared { state, filled: Condvar::new() }) }
    }
}

impl<T> JobQueue<T> {
    pub(crate) fn push_all(&self, jobs: impl IntoIterator<Item = T>) {
        let mut state = self.lock();
        state.jobs.extend(jobs);
        // Without a waiting thread, no system call is needed.
        if state.waiting > 0 && !state.jobs.is_empty() {
            drop(state);
            self.shared.filled.notify_one();
        }
    }

    /// Whether a thread waits, and has no job.
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.lock();
        state.waiting > 0 && state.jobs.is_empty()
    }

    /// Ends the threads after the waiting jobs.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.shared.filled.notify_all();
    }

    /// Waits for jobs and appends all of them to `into`.
    pub(crate) fn take_all(&self, into: &mut VecDeque<T>, timeout: Option<Duration>) -> Waited {
        let mut state = self.wait(timeout);
        if state.jobs.is_empty() {
            return if state.closed { Waited::Closed } else { Waited::Idle };
        }
        if into.is_empty() {
            std::mem::swap(into, &mut state.jobs);
        } else {
            into.append(&mut state.jobs);
        }
        Waited::Jobs
    }

    /// Waits for a job; `None` if the queue is closed. Wakes another thread for further jobs.
    pub(crate) fn take_one(&self) -> Option<T> {
        let mut state = self.wait(None);
        let job = state.jobs.pop_front();
        let wake_another = !state.jobs.is_empty() && state.waiting > 0;
        drop(state);
        if wake_another {
            self.shared.filled.notify_one();
        }
        job
    }

    /// Waits until the queue is closed. Returns whether it is.
    pub(crate) fn wait_for_close(&self, timeout: Duration) -> bool {
        let is_open = |state: &mut State<T>| !state.closed;
        self.shared
            .filled
            .wait_timeout_while(self.lock(), timeout, is_open)
            .is_ok_and(|(state, _)| state.closed)
    }

    fn wait(&self, timeout: Option<Duration>) -> std::sync::MutexGuard<'_, State<T>> {
        let mut state = self.lock();
        // A thread that only looks for more jobs must never seem idle.
        if timeout == Some(Duration::ZERO) {
            return state;
        }
        state.waiting += 1;
        let filled = &self.shared.filled;
        let must_wait = |state: &mut State<T>| state.jobs.is_empty() && !state.closed;
        let mut state = match timeout {
            None => filled.wait_while(state, must_wait).unwrap_or_else(PoisonError::into_inner),
            Some(timeout) => {
                let waited = filled.wait_timeout_while(state, timeout, must_wait);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
        };
        state.waiting -= 1;
        state
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State<T>> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_taken_in_order_and_after_closing() {
        let queue = JobQueue::default();
        queue.push_all([1, 2]);
        queue.push_all([3]);
        queue.close();
        let mut jobs = VecDeque::from([0]);
        assert_eq!(queue.take_all(&mut jobs, None), Waited::Jobs);
        assert_eq!(jobs, [0, 1, 2, 3]);
        assert_eq!(queue.take_all(&mut jobs, None), Waited::Closed);
        assert_eq!(queue.take_one(), None);
    }

    #[test]
    fn empty_queue_is_idle_after_timeout() {
        let queue = JobQueue::<u32>::default();
        assert_eq!(
            queue.take_all(&mut VecDeque::new(), Some(Duration::from_millis(1))),
            Waited::Idle
        );
    }

    #[test]
    fn thread_is_idle_only_while_it_waits_for_a_job() {
        let queue = JobQueue::default();
        assert_eq!(queue.take_all(&mut VecDeque::new(), Some(Duration::ZERO)), Waited::Idle);
        assert!(!queue.is_idle());
        let taker = queue.clone();
        let thread = std::thread::spawn(move || taker.take_one());
        let mut tries = (0..100_000_000).inspect(|_| std::thread::yield_now());
        assert!(tries.any(|_| queue.is_idle()));
        queue.push_all([1]);
        assert!(!queue.is_idle());
        assert_eq!(thread.join().expect("no panic"), Some(1));
    }
}
