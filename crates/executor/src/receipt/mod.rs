//! Finds out what a pop has returned if its outcome is unknown. Otherwise a failover would lose a
//! job whose worker is still connected.
//!
//! A call that pops also stores its reply under a new internal key, for 60 s, and commits only if
//! that key is absent. After an unknown outcome, one transaction reads this receipt or writes an
//! empty one. Then the client's node has the reply, or the call can never commit and is sent again.

use crate::call;
use bytes::Bytes;
use flotilla_commands::{CallReply, CallRequest};
use flotilla_feed::Gateway;
use flotilla_node::{Failure, FailureReason, Reply, Request};
use flotilla_types::{
    Change, Check, Expected, Instant, Key, Mutation, Operation, OperationResult, Outcome, Purpose,
    Slot, Transaction, Ttl,
};
use std::time::Duration;

/// Half the life of a receipt. After that, an absent one proves nothing.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);
/// The life of an empty receipt, which must outlast a delayed commit.
const CANCELLATION_TIME: Duration = Duration::from_secs(86_400);
const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);

/// The commands whose reply is the only record of the elements that a client has taken.
const POPS: &[&str] = &[
    "lpop", "rpop", "lmpop", "spop", "zpopmin", "zpopmax", "zmpop", "blpop", "brpop", "blmpop",
    "bzpopmin", "bzpopmax", "bzmpop",
];
/// Their element stays in the second list or pending, also if their reply is lost.
const MOVES: &[&str] = &["lmove", "rpoplpush", "blmove", "brpoplpush", "xreadgroup"];

/// Whether the call pops outside of a script.
pub fn needs_receipt(request: &CallRequest) -> bool {
    has_any(request, POPS) || has_any(request, MOVES)
}

fn only_moves(request: &CallRequest) -> bool {
    let has_noack =
        request.commands.iter().flatten().any(|word| word.eq_ignore_ascii_case(b"noack"));
    !has_any(request, POPS) && !has_noack && !request.has_script()
}

fn has_any(request: &CallRequest, commands: &[&str]) -> bool {
    let mut names = request.commands.iter().filter_map(|words| words.first());
    names.any(|name| commands.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes())))
}

/// Like [`call`], but the outcome is unknown only if the shard stays unavailable, or has no room
/// for the receipt. `id` is a random number.
pub async fn call_with_receipt(
    node: &dyn Gateway,
    request: &mut CallRequest,
    mut id: u128,
) -> Result<CallReply, Failure> {
    let slot = request.routing_key().map_or(Slot(0), |key| key.slot());
    let repeat_until = node.now() + RECOVERY_TIME_MAX;
    loop {
        let key = Key::internal(Purpose::Receipt, slot, &id.to_be_bytes());
        request.receipt = Some(key.clone());
        let deadline = node.now() + RECOVERY_TIME_MAX;
        let failure = match call(node, request).await {
            Err(failure) if failure.outcome == Outcome::Unknown => failure,
            // A move writes its element twice. One that fits only once must not block its queue.
            Ok(CallReply::Refused(_)) if only_moves(request) => break,
            // The receipts of a queue would need as much space as the queue.
            Err(failure) if failure.reason == FailureReason::DiskFull => break,
            result => return result,
        };
        let Some(receipt) = settle(node, key, deadline).await else { return Err(failure) };
        if !receipt.is_empty() {
            return CallReply::decode(receipt).map_err(|_| failure);
        }
        // A blocked client may have disconnected or timed out meanwhile, so its caller decides.
        if request.waited_ms.is_some() || node.now() >= repeat_until {
            let detail = "the pop was interrupted, and has taken nothing";
            return Err(Failure::not_applied(FailureReason::Timeout, detail));
        }
        id = id.wrapping_add(1);
    }
    request.receipt = None;
    call(node, request).await
}

/// Returns the receipt, which is empty if the call will never commit.
async fn settle(node: &dyn Gateway, key: Key, deadline: Instant) -> Option<Bytes> {
    let cancel = Change::Put { value: Bytes::new(), ttl: Some(Ttl::For(CANCELLATION_TIME)) };
    let transaction = Transaction {
        checks: vec![Check { key: key.clone(), expected: Expected::Exists(false) }],
        then: vec![Operation::Write(Mutation::new(key.clone(), cancel))],
        otherwise: vec![Operation::Get(key)],
        request_id: None,
    };
    while node.now() < deadline {
        let request = Request::Transaction(Box::new(transaction.clone()));
        let timeout = TIMEOUT.min(deadline.saturating_since(node.now()));
        if let Reply::Transaction(mut result) = node.send(request, timeout).await {
            let receipt = match result.results.pop()? {
                OperationResult::Value { value, .. } => value,
                OperationResult::Written(_) => Bytes::new(),
                _ => return None,
            };
            let is_conclusive = !receipt.is_empty() || node.now() <= deadline;
            return is_conclusive.then_some(receipt);
        }
        node.sleep_until(node.now() + PAUSE).await;
    }
    None
}

#[cfg(test)]
mod tests;
