//! Sends a call to the leader of its routing key, which is usually the first.

use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_commands::{CallReply, CallRequest};
use flotilla_feed::Gateway;
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use std::time::Duration;

/// A script needs over 6 s of CPU time to reach its limit, and a busy machine takes longer.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends the call at once, not when the future is polled.
pub fn call(
    node: &dyn Gateway,
    request: &CallRequest,
) -> impl Future<Output = Result<CallReply, Failure>> + use<> {
    let routed = request_of(request);
    let may_write = routed.may_change_something();
    let reply = node.send(routed, timeout_of(request));
    async move {
        // A node that drops a large reply does not know whether its call was a read.
        reply_of(reply.await).map_err(|failure| {
            if may_write { failure } else { Failure::not_applied(failure.reason, failure.detail) }
        })
    }
}

pub fn request_of(request: &CallRequest) -> Request {
    Request::Call(Box::new(RoutedCall {
        key: request.routing_key(),
        may_write: !request.is_read_only(),
        body: request.encode(),
    }))
}

pub fn timeout_of(request: &CallRequest) -> Duration {
    if request.has_script() { SCRIPT_TIMEOUT } else { TIMEOUT_DEFAULT }
}

pub fn reply_of(reply: Reply) -> Result<CallReply, Failure> {
    let Reply::Called(body) = reply else { return Err(failure_of(reply)) };
    CallReply::decode(body).map_err(|error| {
        Failure::unknown(FailureReason::Damaged, format!("the reply is invalid: {error}"))
    })
}

/// The failure for a reply that the caller did not expect.
pub(crate) fn failure_of(reply: Reply) -> Failure {
    match reply {
        Reply::Failed(failure) => failure,
        _ => Failure::unknown(
            FailureReason::Damaged,
            "the node answered a different request: this is a bug",
        ),
    }
}
