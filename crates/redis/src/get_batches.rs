//! Joins the pipelined gets of all connections of a thread: one request for each shard
//! (decision 72).
//!
//! A batch answers only the keys that cost little. Each other key gets its own request afterwards,
//! which can wait for its lock, the disk or memory without delaying other connections.

use crate::Service;
use flotilla_gateway::{Pending, requests, yield_once};
use flotilla_protocol::get_batch::{KEYS_MAX, VALUE_BYTES_MAX};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{Key, OperationResult, ShardId};
use futures_util::future::{FutureExt, Shared};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The batches that are not sent yet, sorted by shard. None is empty.
#[derive(Default)]
pub(crate) struct GetBatches(RefCell<Vec<OpenBatch>>);

struct OpenBatch {
    shard: ShardId,
    keys: Vec<Key>,
    /// Of the keys, and of the values that their connections expect.
    bytes: usize,
    answer: Rc<Answer>,
}

/// Set when the batch is sent.
type Answer = OnceCell<Shared<Pending<Results>>>;
type Results = Rc<Result<Vec<Option<OperationResult>>, Failure>>;

/// One get in a batch.
#[derive(Clone)]
pub(crate) struct JoinedGet {
    answer: Rc<Answer>,
    index: usize,
}

impl Service {
    /// The caller must then call [`Service::send_batches`]. Its gets of one key share a batch, so a
    /// later one never returns an older value.
    pub(crate) fn join_batches(
        &self,
        gets: &[(ShardId, &Key)],
        value_bytes: usize,
    ) -> Vec<JoinedGet> {
        let join =
            |(shard, key): &(ShardId, &Key)| self.join_batch(*shard, (*key).clone(), value_bytes);
        if gets.len() <= KEYS_MAX / 2 && gets.len() * value_bytes <= VALUE_BYTES_MAX / 2 {
            return gets.iter().map(join).collect();
        }
        let mut joined = BTreeMap::new();
        let join_once = |get| {
            self.send_full_batches();
            joined.entry(get).or_insert_with(|| join(get)).clone()
        };
        gets.iter().map(join_once).collect()
    }

    fn join_batch(&self, shard: ShardId, key: Key, value_bytes: usize) -> JoinedGet {
        let mut open = self.get_batches.0.borrow_mut();
        let at = open.binary_search_by_key(&shard, |batch| batch.shard).unwrap_or_else(|at| {
            open.insert(
                at,
                OpenBatch { shard, keys: Vec::with_capacity(16), bytes: 0, answer: Rc::default() },
            );
            at
        });
        let batch = &mut open[at];
        let joined = JoinedGet { answer: Rc::clone(&batch.answer), index: batch.keys.len() };
        batch.bytes += key.as_bytes().len() + value_bytes;
        batch.keys.push(key);
        assert!(batch.keys.len() <= KEYS_MAX, "full batches are sent");
        joined
    }

    fn send_full_batches(&self) {
        let is_full = |batch: &mut OpenBatch| {
            batch.keys.len() >= KEYS_MAX / 2 || batch.bytes >= VALUE_BYTES_MAX / 4
        };
        for batch in self.get_batches.0.borrow_mut().extract_if(.., is_full) {
            self.send_batch(batch);
        }
    }

    /// Sends all batches, after the other ready connections have joined them.
    pub(crate) async fn send_batches(&self) {
        self.send_full_batches();
        yield_once().await;
        for batch in self.get_batches.0.borrow_mut().drain(..) {
            self.send_batch(batch);
        }
    }

    fn send_batch(&self, OpenBatch { shard, keys, answer, .. }: OpenBatch) {
        let sent = self.submit(requests::get_batch(shard, keys));
        let results = async { sent?.await };
        let is_first = answer.set(results.map(Rc::new).boxed_local().shared()).is_ok();
        assert!(is_first, "a batch is sent once");
    }
}

impl JoinedGet {
    /// Ends when the batch has its answer. `None` if it has that already.
    pub(crate) fn pending_answer(&self) -> Option<impl Future + Unpin> {
        let answer = self.answer.get().expect("the batch was sent");
        answer.peek().is_none().then(|| answer.clone())
    }

    /// `None`: the key needs its own get.
    pub(crate) fn result(&self) -> Option<Result<&OperationResult, &Failure>> {
        match &**self.answer.get().and_then(Shared::peek).expect("the batch has its answer") {
            Ok(results) => results.get(self.index)?.as_ref().map(Ok),
            // Another request would only wait as long again.
            Err(failure)
                if matches!(failure.reason, FailureReason::NoQuorum | FailureReason::Timeout) =>
            {
                Some(Err(failure))
            }
            Err(_) => None,
        }
    }
}
