//! Many clients increment the same keys through the executors of all nodes.

use super::{Client, words};
use crate::calls::PROGRESS;
use flotilla_api::redis::Value;
use flotilla_executor::{reply_of, timeout_of};
use flotilla_gateway::requests;
use flotilla_node::FailureReason;
use flotilla_node::protocol::call::RoutedCall;

pub(in crate::calls) const CLIENTS: usize = 64;
const CALLS_PER_CLIENT: usize = 3;
/// They are in different thirds of the slots.
const COUNTERS: [&str; 3] = ["counter/{a}", "counter/{b}", "counter/{c}"];

/// A full executor may refuse a call, but none may run out of time.
pub(in crate::calls) async fn run(client: Client) {
    let mut remaining = CALLS_PER_CLIENT;
    while remaining > 0 {
        client.port.sleep_up_to(100).await;
        let request = client.request(COUNTERS.map(|key| words(&format!("INCR {key}"))).into());
        let call =
            requests::call(RoutedCall { key: None, may_write: true, body: request.encode() });
        let reply = call.send(&*client.port, timeout_of(&request)).await.and_then(reply_of);
        if let Err(failure) = &reply
            && failure.reason == FailureReason::Timeout
        {
            return client.calls.fail(PROGRESS, format!("a call has starved: {}", failure.detail));
        }
        let Ok(counts) = client.values_of(reply) else { continue };
        if counts.iter().any(|count| *count != counts[0]) {
            return client.calls.fail(PROGRESS, format!("the counters differ: {counts:?}"));
        }
        let mut seen = client.calls.counts.borrow_mut();
        if !matches!(counts[0], Value::Integer(count) if seen.insert(count)) {
            return client.calls.fail(PROGRESS, format!("two increments returned {counts:?}"));
        }
        remaining -= 1;
    }
}
