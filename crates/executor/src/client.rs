//! Sends a call to the leader of its routing key, which is usually the first.

use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_commands::{CallReply, CallRequest};
use flotilla_gateway::{Gateway, TypedRequest, requests};
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::request::{Failure, FailureReason};
use std::time::Duration;

/// A script needs over 6 s of CPU time to reach its limit, and a busy machine takes longer.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends the call at once, not when the future is polled.
pub fn call(
    node: &dyn Gateway,
    request: &CallRequest,
) -> impl Future<Output = Result<CallReply, Failure>> + use<> {
    let body = request_of(request).send(node, timeout_of(request));
    async move { reply_of(body.await?) }
}

pub fn request_of(request: &CallRequest) -> TypedRequest<Bytes> {
    requests::call(RoutedCall {
        key: request.routing_key(),
        may_write: !request.is_read_only(),
        body: request.encode(),
    })
}

pub fn timeout_of(request: &CallRequest) -> Duration {
    if request.has_script() { SCRIPT_TIMEOUT } else { TIMEOUT_DEFAULT }
}

pub fn reply_of(body: Bytes) -> Result<CallReply, Failure> {
    CallReply::decode(body).map_err(|error| {
        Failure::unknown(FailureReason::Damaged, format!("the reply is invalid: {error}"))
    })
}
