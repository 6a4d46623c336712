//! Passes requests to the node, and turns its failures into the errors of Redis.

use super::{RedisServer, pipeline};
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::Value;
use flotilla_commands::{Shape, reply_bytes};
use flotilla_gateway::{Gateway, RequestPermit};
use flotilla_protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES, Reply, Request};
use flotilla_types::{Operation, OperationResult, Outcome, Transaction, TransactionResult};
use std::time::Duration;

/// How long a command waits for memory.
pub(super) const MEMORY_WAIT_MAX: Duration = Duration::from_secs(5);
/// While memory for replies is short, commands with larger ones are refused.
pub(super) const CROWDED_REPLY_BYTES_MAX: usize = 16 << 10;

enum Submission<F> {
    Sent(Result<F, Failure>),
    /// It writes, so its reply cannot be refused later. Its size is checked first.
    Held(Box<Transaction>),
}

impl RedisServer {
    /// Passes a request to the node at once, not when the future is polled, unless it is
    /// [`Submission::Held`]. A failure becomes an error reply.
    pub(super) fn request(&self, request: Request) -> impl Future<Output = Result<Reply, Value>> {
        let reply = self.send(request);
        async move { reply.await.map_err(|failure| self.failure_reply(failure)) }
    }

    /// Like [`RedisServer::request`], but a get waits until there is memory for its value. One of
    /// several requests must not wait, because the replies of the others may hold that memory.
    pub(super) async fn request_alone(&self, request: Request) -> Result<Reply, Value> {
        let Request::Get { key } = request else { return self.request(request).await };
        let get = async || self.send(Request::Get { key: key.clone() }).await;
        let mut reply = get().await;
        if reply.as_ref().is_err_and(Failure::lacks_space) {
            reply = Box::pin(self.options.unread.retry(&self.node, MEMORY_WAIT_MAX, get)).await;
        }
        reply.map_err(|failure| self.failure_reply(failure))
    }

    /// Like [`RedisServer::request`], but the caller handles a failure.
    pub(super) fn send(&self, request: Request) -> impl Future<Output = Result<Reply, Failure>> {
        let is_read = !request.may_change_something();
        let submission = match request {
            Request::Transaction(transaction)
                if !is_read && self.unread.is_crowded() && transaction.has_gets() =>
            {
                Submission::Held(transaction)
            }
            request => Submission::Sent(self.submit(request)),
        };
        async move {
            let reply = match submission {
                Submission::Sent(reply) => reply,
                Submission::Held(transaction) => Box::pin(self.check_reply_size(&transaction))
                    .await
                    .and_then(|()| self.submit(Request::Transaction(transaction))),
            };
            match reply?.await {
                Reply::Failed(failure) => Err(failure),
                reply
                    if is_read
                        && self.unread.is_crowded()
                        && reply.value_bytes() > CROWDED_REPLY_BYTES_MAX =>
                {
                    Err(Failure::too_many_unread())
                }
                reply => Ok(reply),
            }
        }
    }

    fn submit(&self, request: Request) -> Result<impl Future<Output = Reply> + use<>, Failure> {
        let permit = self.admit(request.bytes())?;
        Ok(self.node.send_admitted(request, permit, TIMEOUT_DEFAULT))
    }

    pub(super) fn admit(&self, bytes: usize) -> Result<RequestPermit, Failure> {
        // A large command was counted while it arrived, and its connection still has the permit.
        let uncounted = if bytes > LARGE_REQUEST_BYTES { 0 } else { bytes };
        self.node.admission().admit_bytes(uncounted)
    }

    /// A transaction can ask for many long lists, and does not wait until the client reads them.
    pub(super) fn admit_reply(&self, reply: Value) -> Result<Value, Value> {
        if self.unread.has_space(reply_bytes(&reply)) {
            Ok(reply)
        } else {
            Err(self.failure_reply(Failure::too_many_unread()))
        }
    }

    /// Refuses a transaction whose gets would return large values.
    async fn check_reply_size(&self, transaction: &Transaction) -> Result<(), Failure> {
        let gets = transaction.operations().filter(|operation| operation.is_get());
        let heads = gets.map(|get| Operation::Head(get.key().clone())).collect();
        let results = match self.submit(pipeline::request_of(heads))?.await {
            Reply::Transaction(result) => result.results,
            Reply::Failed(failure) => return Err(failure),
            _ => return Err(Failure::too_many_unread()),
        };
        let length = |result: &OperationResult| match result {
            OperationResult::Head(head) => head.value_bytes as usize,
            _ => 0,
        };
        let bytes: usize = results.iter().map(length).sum();
        if bytes > CROWDED_REPLY_BYTES_MAX { Err(Failure::too_many_unread()) } else { Ok(()) }
    }

    pub(super) async fn transact(
        &self,
        transaction: Transaction,
    ) -> Result<TransactionResult, Value> {
        let bytes = transaction.data_bytes();
        let limit = self.data_bytes_max();
        if bytes > limit {
            return Err(Value::error(format_args!(
                "the keys and values have {bytes} bytes: the limit is {limit}"
            )));
        }
        self.request(Request::Transaction(Box::new(transaction))).await.and_then(result_of)
    }

    /// The reply to the results of a plan. Counts hits and misses.
    pub(super) fn reply(&self, shape: Shape, results: &[OperationResult]) -> Value {
        if matches!(shape, Shape::Value | Shape::Values | Shape::Range(..)) {
            for result in results {
                match result {
                    OperationResult::Value { .. } => self.metrics.hits.increment(),
                    OperationResult::Absent => self.metrics.misses.increment(),
                    _ => {}
                }
            }
        }
        shape.reply(results)
    }

    pub(super) fn data_bytes_max(&self) -> usize {
        Transaction::data_bytes_max(self.options.value_bytes_max)
    }

    /// Clients repeat commands after `CLUSTERDOWN` and `TRYAGAIN`, so these mean that nothing was
    /// applied.
    pub(super) fn failure_reply(&self, Failure { reason, outcome, detail }: Failure) -> Value {
        self.metrics.failures.increment();
        let code = match reason {
            _ if outcome == Outcome::Unknown => "ERR outcome unknown:",
            FailureReason::NoQuorum
            | FailureReason::NotLeader
            | FailureReason::Moved(_)
            | FailureReason::ShuttingDown => "CLUSTERDOWN",
            FailureReason::Overloaded | FailureReason::Locked | FailureReason::Timeout => {
                "TRYAGAIN"
            }
            FailureReason::Restoring | FailureReason::Restored(_) => "LOADING",
            FailureReason::DiskFull => "MISCONF",
            FailureReason::Damaged | FailureReason::TooLarge | FailureReason::Forbidden => "ERR",
        };
        Value::Error(format!("{code} {detail}"))
    }
}

/// Whether commands that were refused together may succeed one by one.
pub(super) fn may_succeed_alone(failure: &Failure) -> bool {
    failure.outcome == Outcome::NotApplied
        && matches!(failure.reason, FailureReason::DiskFull | FailureReason::TooLarge)
}

/// The reply to a get, a write or a transaction.
pub(super) fn result_of(reply: Reply) -> Result<TransactionResult, Value> {
    let result = match reply {
        Reply::Transaction(result) => return Ok(result),
        Reply::Value { version, tag, value, expires_at } => {
            OperationResult::Value { version, tag, value, expires_at }
        }
        Reply::Absent => OperationResult::Absent,
        Reply::Written(result) => OperationResult::Written(result),
        _ => return Err(unexpected()),
    };
    Ok(TransactionResult { succeeded: true, results: vec![result] })
}

pub(super) fn unexpected() -> Value {
    Value::error("outcome unknown: the node answered a different request, which is a bug")
}
