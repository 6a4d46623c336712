//! Passes requests to the node, and turns its failures into the errors of Redis.

use crate::Service;
use crate::command_memory::too_large;
use crate::error::BatchError;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Value};
use flotilla_commands::{Shape, reply_bytes};
use flotilla_executor::write_timeout;
use flotilla_gateway::{PendingResult, RequestPermit, TypedRequest, requests};
use flotilla_protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES};
use flotilla_protocol::terms::Relief;
use flotilla_types::{
    Expected, Key, Operation, OperationResult, Outcome, Transaction, TransactionResult,
};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

/// How long a command waits for memory.
pub(crate) const MEMORY_WAIT_MAX: Duration = Duration::from_secs(5);
/// With less time, a request would only turn a certain outcome into an unknown one.
pub(crate) const RETRY_TIME_MIN: Duration = Duration::from_millis(500);
/// A reply of this size is never refused for the unread replies of others.
const CROWDED_REPLY_BYTES_MAX: usize = 16 << 10;
/// While memory for replies is short, one reply may take this part of what is left.
const CROWDED_REPLY_DIVISOR: usize = 8;
const STEP_SPACE_MAX: usize = 8 << 20;

enum Submission {
    Sent(Result<PendingResult<TransactionResult>, Failure>),
    /// It writes, so its reply cannot be refused later. Its size is checked first.
    Held(Box<TypedRequest<TransactionResult>>),
}

impl Service {
    /// Passes a request to the node. A failure becomes an error reply.
    pub async fn request<T>(&self, request: TypedRequest<T>) -> Result<T, Value> {
        let result = async { self.submit(request)?.await };
        result.await.map_err(|failure| self.failure_reply(failure))
    }

    /// Runs operations. A single get waits until there is memory for its value. One of several
    /// requests must not wait, because the replies of the others may hold that memory.
    pub(crate) async fn run_alone(
        &self,
        operations: Vec<Operation>,
        relief: Relief,
    ) -> Result<TransactionResult, Failure> {
        let read_key =
            if let [Operation::Get(key)] = &operations[..] { Some(key.clone()) } else { None };
        match (self.send(requests::run(operations).with_relief(relief)).await, read_key) {
            (Err(failure), Some(key)) if failure.lacks_space() => {
                let get =
                    async || self.send(requests::run(vec![Operation::Get(key.clone())])).await;
                Box::pin(self.retry_for_space(get)).await
            }
            (result, _) => result,
        }
    }

    /// Repeats a read until there is memory for its reply.
    pub(crate) async fn retry_for_space<T>(
        &self,
        read: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.settings().unread.retry(&*self.node, MEMORY_WAIT_MAX, read).await
    }

    /// Passes a request that may return values to the node: at once, not when the future is polled,
    /// unless it is [`Submission::Held`].
    pub(crate) fn send(
        &self,
        typed: TypedRequest<TransactionResult>,
    ) -> impl Future<Output = Result<TransactionResult, Failure>> {
        let is_read = !typed.request().is_write();
        let has_gets = || typed.request().transaction().is_some_and(Transaction::has_gets);
        let submission = if !is_read && self.unread().is_crowded() && has_gets() {
            Submission::Held(Box::new(typed))
        } else {
            Submission::Sent(self.submit(typed))
        };
        async move {
            let result = match submission {
                Submission::Sent(result) => result?.await?,
                Submission::Held(typed) => Box::pin(self.send_if_small(*typed)).await?,
            };
            if is_read && !self.has_room_for_reply(|| result_bytes(&result.results)) {
                return Err(Failure::too_many_unread());
            }
            Ok(result)
        }
    }

    pub(crate) fn has_room_for_reply(&self, bytes: impl FnOnce() -> usize) -> bool {
        !self.unread().is_crowded()
            || bytes() <= CROWDED_REPLY_BYTES_MAX.max(self.crowded_reply_share())
    }

    /// For the replies of one step of a pipeline. It exceeds [`Service::reply_share`], because the
    /// shards get equal parts, and because short items take more memory than bytes.
    pub(crate) fn step_space(&self) -> usize {
        let usual = (4 * self.reply_share())
            .min(STEP_SPACE_MAX)
            .min(self.settings().call_limits.new_bytes_max);
        let space =
            if self.unread().is_crowded() { usual.min(self.crowded_reply_share()) } else { usual };
        space.max(CROWDED_REPLY_BYTES_MAX)
    }

    /// For the replies of the gets of one step.
    pub(crate) fn space_of_gets(&self) -> usize {
        self.step_space().min(self.reply_share())
    }

    /// A reply of any size fits while half of the pool is free. So the memory has room for that
    /// half and the largest reply. While slow clients hold a part of it, others share the rest.
    fn crowded_reply_share(&self) -> usize {
        let largest = self.settings().returned_bytes_max.max(self.settings().value_bytes_max);
        let unread = self.unread();
        (unread.bytes_max() / 2 + largest).saturating_sub(unread.used()) / CROWDED_REPLY_DIVISOR
    }

    pub(crate) fn submit<T>(&self, typed: TypedRequest<T>) -> Result<PendingResult<T>, Failure> {
        let permit = self.admit(typed.request().bytes())?;
        let timeout = match typed.request().transaction() {
            Some(write) if !write.is_read_only() => write_timeout(&*self.node, write.keys()),
            _ => TIMEOUT_DEFAULT,
        };
        let timeout = timeout.saturating_sub(self.time_spent.get()).max(RETRY_TIME_MIN);
        Ok(typed.send_by_effect(self.node.clone(), Some(permit), timeout))
    }

    /// For a request of several clients. Unlike [`Service::submit`], it has a whole timeout, and
    /// never passes a full quota: the deletions of one client must not make room for another.
    pub(crate) fn submit_shared<T>(
        &self,
        typed: TypedRequest<T>,
    ) -> Result<PendingResult<T>, Failure> {
        let permit = self.admit(typed.request().bytes())?;
        Ok(typed.send_admitted(&*self.node, permit, TIMEOUT_DEFAULT))
    }

    /// The requests of `work` replace a batch, and get only the rest of its time. So no client
    /// waits longer for an error because it has shared a batch. It does not cover calls, which no
    /// batch has.
    pub(crate) async fn after_waiting<T>(
        &self,
        waited: Duration,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| {
            let outer = self.time_spent.replace(waited);
            let result = work.as_mut().poll(cx);
            self.time_spent.set(outer);
            result
        })
        .await
    }

    pub(crate) fn admit(&self, bytes: usize) -> Result<RequestPermit, Failure> {
        // The connection has permits for the arguments of large commands, and for their operations.
        let uncounted = if bytes > LARGE_REQUEST_BYTES { 0 } else { bytes };
        self.settings().admission.admit_bytes(uncounted)
    }

    /// A transaction can ask for many long lists, and does not wait until the client reads them.
    pub fn admit_reply(&self, reply: Value) -> Result<Value, Value> {
        let bytes = reply_bytes(&reply);
        if self.unread().has_space(bytes) || bytes <= self.crowded_reply_share() {
            Ok(reply)
        } else {
            Err(self.failure_reply(Failure::too_many_unread()))
        }
    }

    /// Refuses a transaction whose gets would return large values.
    async fn send_if_small(
        &self,
        typed: TypedRequest<TransactionResult>,
    ) -> Result<TransactionResult, Failure> {
        let operations =
            typed.request().transaction().into_iter().flat_map(Transaction::operations);
        let gets = operations.filter(|operation| operation.is_get());
        let heads = gets.map(|get| Operation::Head(get.key().clone())).collect();
        let results = self.submit(requests::run(heads))?.await?.results;
        let length = |result: &OperationResult| match result {
            OperationResult::Head(head) => head.value_bytes as usize,
            _ => 0,
        };
        let bytes: usize = results.iter().map(length).sum();
        if !self.has_room_for_reply(|| bytes) {
            return Err(Failure::too_many_unread());
        }
        let _space = self.unread().charge(bytes);
        self.submit(typed)?.await
    }

    /// Runs a transaction up to the size limit of a command.
    pub(crate) async fn transact(
        &self,
        transaction: Transaction,
        relief: Relief,
    ) -> Result<TransactionResult, BatchError> {
        let bytes = transaction.data_bytes();
        let limit = self.command_bytes_max();
        if bytes > limit {
            let error = too_large(format_args!("the keys and values have {bytes} bytes"), limit);
            return Err(BatchError::Refused(error));
        }
        Ok(self.send(requests::transact(transaction).with_relief(relief)).await?)
    }

    /// Reads the keys at one moment, and returns the checks that hold while they do not change.
    pub(crate) async fn read_versions(
        &self,
        read: fn(Key) -> Operation,
        keys: impl Iterator<Item = &Key> + Clone,
    ) -> Result<BTreeMap<Key, Expected>, BatchError> {
        let reads: Vec<Operation> = keys.clone().cloned().map(read).collect();
        if reads.is_empty() {
            return Ok(BTreeMap::new());
        }
        let result = self.transact(Transaction::of(reads), Relief::None).await?;
        let expected = |result| match result {
            OperationResult::Head(head) => Expected::Version(head.version),
            OperationResult::AbsentAt(version) => Expected::AbsentSince(version),
            _ => Expected::Exists(false),
        };
        Ok(keys.cloned().zip(result.results.into_iter().map(expected)).collect())
    }

    /// The reply to the results of a plan. Counts hits and misses.
    pub(crate) fn reply(&self, shape: Shape, results: &[OperationResult]) -> Value {
        if matches!(shape, Shape::Value | Shape::Values | Shape::Range) {
            for result in results {
                match result {
                    OperationResult::Value { .. } => self.stats.hits.increment(),
                    OperationResult::Absent => self.stats.misses.increment(),
                    _ => {}
                }
            }
        }
        shape.reply(results)
    }

    /// Clients repeat commands after `CLUSTERDOWN` and `TRYAGAIN`, so these mean that nothing was
    /// applied.
    pub fn failure_reply(&self, Failure { reason, outcome, detail, .. }: Failure) -> Value {
        let code = match reason {
            _ if outcome == Outcome::Unknown => OUTCOME_UNKNOWN,
            FailureReason::NoQuorum
            | FailureReason::NotLeader
            | FailureReason::Moved(_)
            | FailureReason::ShuttingDown => "CLUSTERDOWN",
            FailureReason::Overloaded
            | FailureReason::Locked
            | FailureReason::TicketRefused { .. }
            | FailureReason::Timeout => "TRYAGAIN",
            FailureReason::Restoring | FailureReason::Restored(_) => "LOADING",
            FailureReason::DiskFull => "MISCONF",
            FailureReason::DatabaseFull => "OOM",
            FailureReason::Damaged | FailureReason::TooLarge | FailureReason::Forbidden => {
                // `Stats::count_error` recognizes only the other codes as failures.
                self.stats.failures.increment();
                "ERR"
            }
        };
        Value::Error(format!("{code} {detail}"))
    }
}

/// The size that the limits for large replies apply to. A single get has only its value.
fn result_bytes(results: &[OperationResult]) -> usize {
    match results {
        [OperationResult::Value { value, .. }] => value.len(),
        _ => results.iter().map(OperationResult::bytes).sum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::{Tag, Version};

    #[test]
    fn value_at_the_limit_is_not_a_large_reply() {
        let value = vec![0; CROWDED_REPLY_BYTES_MAX].into();
        let get = OperationResult::Value {
            version: Version(1),
            tag: Tag::STRING,
            value,
            expires_at: None,
        };
        assert_eq!(result_bytes(&[get]), CROWDED_REPLY_BYTES_MAX);
    }
}
