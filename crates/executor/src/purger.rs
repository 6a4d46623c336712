//! Sends `HPURGE` for the hashes whose fields have expired (decision 73).
//!
//! It is an ordinary call, so it shares its commit with the other writers of a hot key. The node
//! names a hash until it is purged, so neither a failure nor a full queue needs any care here.

use crate::call;
use flotilla_api::redis::Protocol;
use flotilla_commands::{CallRequest, Caller};
use flotilla_gateway::Gateway;
use flotilla_types::Key;
use futures_util::task::AtomicWaker;
use futures_util::{StreamExt, stream};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::task::Poll;

/// Enough to share syncs, and few enough that the calls of clients do not wait long.
const CALLS_MAX: usize = 128;
const WAITING_BYTES_MAX: usize = 1 << 20;
/// The memory of a waiting key besides its name.
const KEY_BYTES: usize = 128;

#[derive(Default)]
pub(crate) struct Purger {
    waiting: RefCell<Waiting>,
    waker: AtomicWaker,
}

/// A queue without repetitions.
#[derive(Default)]
struct Waiting {
    order: VecDeque<Key>,
    keys: BTreeSet<Key>,
    bytes: usize,
}

impl Purger {
    pub(crate) fn add(&self, keys: Vec<Key>) {
        for key in keys {
            self.waiting.borrow_mut().push(key);
            self.waker.wake();
        }
    }

    /// Never returns.
    pub(crate) async fn run(&self, node: &dyn Gateway) {
        let keys = stream::poll_fn(|cx| {
            self.waker.register(cx.waker());
            self.waiting.borrow_mut().pop().map_or(Poll::Pending, |key| Poll::Ready(Some(key)))
        });
        keys.for_each_concurrent(CALLS_MAX, |key| purge(node, key)).await;
    }
}

/// Removes the expired fields of a hash, unless the cluster fails. They then stay due.
pub async fn purge(node: &dyn Gateway, key: Key) {
    let commands = vec![vec!["HPURGE".into(), key.to_bytes()]];
    let request = CallRequest::from_words(Caller::admin(), key.space(), Protocol::Resp2, commands);
    let _ = call(node, &request).await;
}

impl Waiting {
    fn push(&mut self, key: Key) {
        if self.bytes < WAITING_BYTES_MAX && self.keys.insert(key.clone()) {
            self.bytes += KEY_BYTES + key.as_bytes().len();
            self.order.push_back(key);
        }
    }

    fn pop(&mut self) -> Option<Key> {
        let key = self.order.pop_front()?;
        self.keys.remove(&key);
        self.bytes -= KEY_BYTES + key.as_bytes().len();
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_drops_repetitions_and_keys_beyond_its_limit() {
        let key = |number: usize| Key::new(format!("{number:0128}")).unwrap();
        let fitting = WAITING_BYTES_MAX / (KEY_BYTES + 128);
        let mut waiting = Waiting::default();
        for number in 0..4 * fitting {
            waiting.push(key(number / 2));
        }
        assert!(std::iter::from_fn(|| waiting.pop()).eq((0..fitting).map(key)));
        assert_eq!(waiting.bytes, 0);
    }
}
