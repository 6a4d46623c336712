//! Repeats operations, and limits their time.

use crate::Gateway;
use flotilla_protocol::request::Failure;
use flotilla_types::Instant;
use futures_util::future::{Either, select};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A node learns the new owner of a slot within about this time.
const MOVED_PAUSE: Duration = Duration::from_millis(50);

/// When an operation is repeated. It must be safe to run twice.
pub struct Retry<E> {
    pub is_temporary: fn(&E) -> bool,
    pub pause: Duration,
    /// An error after this time is final.
    pub until: Instant,
}

impl<E> Retry<E> {
    pub async fn run<T>(
        &self,
        node: &dyn Gateway,
        mut attempt: impl AsyncFnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            match attempt().await {
                Err(error) if (self.is_temporary)(&error) && node.now() < self.until => {}
                result => return result,
            }
            node.sleep(self.pause).await;
        }
    }
}

/// Repeats an operation on shards until none of its slots has moved, within `timeout`. Each attempt
/// gets the remaining time, and must choose its shards from [`Gateway::slots`] again.
pub async fn follow_slots<T>(
    node: &dyn Gateway,
    timeout: Duration,
    mut attempt: impl AsyncFnMut(Duration) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let began = node.now();
    let deadline = began + timeout;
    let until = began + timeout.saturating_sub(MOVED_PAUSE);
    let retry = Retry { is_temporary: Failure::is_moved, pause: MOVED_PAUSE, until };
    retry.run(node, async || attempt(deadline.saturating_since(node.now())).await).await
}

/// `None` if the deadline comes first.
pub async fn timeout_at<T>(
    node: &dyn Gateway,
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), node.sleep_until(deadline)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

/// Lets the other ready tasks of the thread run, without a look at its sockets.
pub async fn yield_once() {
    let mut has_yielded = false;
    let once = |cx: &mut Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    };
    poll_fn(once).await;
}
