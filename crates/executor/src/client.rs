//! Sends a call to the leader of its routing key, which is usually the first.

use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_commands::{CallReply, CallRequest};
use flotilla_gateway::{Gateway, TypedRequest, requests};
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::terms::Terms;
use flotilla_types::Key;
use std::borrow::Borrow;
use std::time::Duration;

/// A script needs over 6 s of CPU time to reach its limit, and a busy machine takes longer. The
/// queue for a locked key must outlast a slow leader (decision 98).
pub const LONG_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends the call at once, not when the future is polled.
pub fn call(
    node: &dyn Gateway,
    request: &CallRequest,
) -> impl Future<Output = Result<CallReply, Failure>> + use<> {
    call_within(timeout_of(node, request), node, request)
}

/// Like [`call`], with another timeout.
pub fn call_within(
    timeout: Duration,
    node: &dyn Gateway,
    request: &CallRequest,
) -> impl Future<Output = Result<CallReply, Failure>> + use<> {
    let has_reader = request.reply_space != Some(CallRequest::NO_READER);
    let may_take_items = has_reader && request.may_take_items();
    let body = routed(request, may_take_items).send(node, timeout);
    async move { reply_of(body.await?) }
}

pub fn request_of(request: &CallRequest) -> TypedRequest<Bytes> {
    routed(request, false)
}

fn routed(request: &CallRequest, may_take_items: bool) -> TypedRequest<Bytes> {
    let call = RoutedCall::new(request.routing_key(), !request.is_read_only(), request.encode());
    let ticket_key = if request.is_guest() { request.ticket_key() } else { None };
    requests::call(call).with_terms(Terms {
        may_take_items,
        ticket_key,
        was_held_up: request.was_held_up,
        ..Terms::default()
    })
}

pub fn timeout_of(node: &dyn Gateway, request: &CallRequest) -> Duration {
    if request.has_script() { LONG_TIMEOUT } else { write_timeout(node, request.keys()) }
}

/// The time that a Redis command gets to write these keys.
pub fn write_timeout(node: &dyn Gateway, keys: impl Iterator<Item: Borrow<Key>>) -> Duration {
    let mut keys = keys.peekable();
    let (Some(first), Some(_)) = (keys.next(), keys.peek()) else { return TIMEOUT_DEFAULT };
    let slots = node.slots();
    let shard = slots.shard_of(first.borrow());
    if keys.all(|key| slots.shard_of(key.borrow()) == shard) {
        TIMEOUT_DEFAULT
    } else {
        LONG_TIMEOUT
    }
}

pub fn reply_of(body: Bytes) -> Result<CallReply, Failure> {
    CallReply::decode(body).map_err(|error| {
        Failure::unknown(FailureReason::Damaged, format!("the reply is invalid: {error}"))
    })
}
