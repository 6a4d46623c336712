//! Lets requests wait for the space of a pool, in the order of their arrival.

use flotilla_types::{Permit, Pool};
use tokio::sync::{Mutex, Notify};

/// All permits of its pool must come from it.
#[derive(Debug)]
pub struct PoolQueue {
    pool: Pool,
    /// The first waiter has it.
    turn: Mutex<()>,
    freed: Notify,
}

/// Dropping it wakes the first waiter.
#[derive(Debug)]
pub struct QueuePermit<'a> {
    permit: Permit,
    queue: &'a PoolQueue,
}

impl PoolQueue {
    pub fn new(pool: Pool) -> PoolQueue {
        PoolQueue { pool, turn: Mutex::new(()), freed: Notify::new() }
    }

    pub fn bytes_max(&self) -> usize {
        self.pool.bytes_max()
    }

    /// A request above the limit waits until the pool is empty.
    pub async fn reserve(&self, bytes: usize) -> QueuePermit<'_> {
        let _turn = self.turn.lock().await;
        loop {
            if let Some(permit) = self.pool.reserve(bytes) {
                return QueuePermit { permit, queue: self };
            }
            self.freed.notified().await;
        }
    }
}

impl Drop for QueuePermit<'_> {
    fn drop(&mut self) {
        // The waiter may run on another thread before the fields are dropped.
        self.permit.resize(0);
        self.queue.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;

    #[test]
    fn request_above_the_limit_runs_alone_and_is_not_overtaken() {
        let queue = PoolQueue::new(Pool::new(100_000));
        let first = queue.reserve(10_000).now_or_never().expect("space");
        let mut large = pin!(queue.reserve(500_000));
        let mut last = pin!(queue.reserve(10_000));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(last.as_mut().now_or_never().is_none());
        drop(first);
        let large = large.now_or_never().expect("the pool is empty");
        assert!(last.as_mut().now_or_never().is_none());
        drop(large);
        assert!(last.now_or_never().is_some());
    }
}
