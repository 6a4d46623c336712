//! Many clients increment the same keys through the executors of all nodes.

use super::{Client, words};
use crate::calls::PROGRESS;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{CallReply, CallRequest, Invocation};
use flotilla_executor::reply_of;
use flotilla_gateway::requests;
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::request::FailureReason;
use flotilla_types::Space;

pub(in crate::calls) const CLIENTS: usize = 64;
const CALLS_PER_CLIENT: usize = 3;
/// They are in different thirds of the slots.
const COUNTERS: [&str; 3] = ["counter/{a}", "counter/{b}", "counter/{c}"];

/// A full executor may refuse a call, but none may run out of time.
pub(in crate::calls) async fn run(client: Client) {
    let mut remaining = CALLS_PER_CLIENT;
    while remaining > 0 {
        client.port.sleep_up_to(100).await;
        let increment =
            |key| Invocation::resolve(words(&format!("INCR {key}"))).expect("a command");
        let commands = COUNTERS.map(increment).into();
        let request =
            CallRequest::new(client.caller.clone(), Space::DEFAULT, Protocol::Resp2, commands);
        // A connection would send all these calls to one executor.
        let call = requests::call(RoutedCall::new(None, true, request.encode()));
        let reply = call.send(&*client.port, TIMEOUT_DEFAULT).await.and_then(reply_of);
        if let Err(failure) = &reply
            && matches!(failure.reason, FailureReason::Timeout | FailureReason::Locked)
        {
            return client.calls.fail(PROGRESS, format!("a call has starved: {}", failure.detail));
        }
        let counts = match reply {
            Ok(CallReply::Done(answer)) => answer.values,
            Ok(other) => {
                return client.calls.fail(PROGRESS, format!("a call ended with {other:?}"));
            }
            Err(_) => continue,
        };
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
