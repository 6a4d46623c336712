//! Finds out what a call has returned if its outcome is unknown. Otherwise a failover would lose a
//! job whose worker is still connected, or fail the `MULTI` that acknowledges it.
//!
//! Such a call also stores its reply under a new internal key, for 60 s, and commits only if that
//! key is absent. After an unknown outcome, one transaction reads this receipt or writes an empty
//! one. Then the client's node has the reply, or the call can never commit and is sent again.
//!
//! An absent receipt may also have expired, after a jump of the clocks. The shard's own clock shows
//! whether that can have happened (decision 56).
//!
//! Only a cluster at format level 2 uses this module. Sessions replace it (decision 62).

use crate::call;
use flotilla_commands::{CallReply, CallRequest, Receipt, ReceiptId};
use flotilla_gateway::{Gateway, Retry, on_behalf_of, requests};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{
    Change, Check, Expected, Instant, Key, Mutation, Operation, OperationResult, Outcome,
    Timestamp, Transaction, Ttl,
};
use std::time::Duration;

/// Half the life of a receipt.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);
/// The life of an empty receipt. It must outlast a suspended node that still has the call.
const CANCELLATION_TIME: Duration = Duration::from_secs(365 * 86_400);
/// Bounds the empty receipts that one call leaves behind.
const ATTEMPTS_MAX: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);

struct Settled {
    receipt: Receipt,
    expires_at: Timestamp,
}

impl Settled {
    /// Whether the shard wrote this cancellation while a receipt of the call would still exist.
    fn precedes_expiry_of(&self, id: ReceiptId) -> bool {
        self.expires_at < Ttl::For(CANCELLATION_TIME).deadline(id.kept_until())
    }
}

fn only_moves(request: &CallRequest) -> bool {
    let has_noack = request.words().any(|word| word.eq_ignore_ascii_case(b"noack"));
    request.takes_items() && !request.has_pop() && !has_noack && !request.has_script()
}

/// Like [`call`], but the outcome is unknown only if the shard stays unavailable, or the reply
/// is not stored. `random` makes the name of the receipt unique.
pub async fn call_with_receipt(
    node: &dyn Gateway,
    request: &mut CallRequest,
    random: u128,
) -> Result<CallReply, Failure> {
    // Without a declared key, a receipt would make the call depend on an unrelated shard.
    let Some(slot) = request.routing_key().map(|key| key.slot()) else {
        return call(node, request).await;
    };
    let repeat_until = node.now() + RECOVERY_TIME_MAX;
    for attempt in 1..=ATTEMPTS_MAX {
        let id = ReceiptId { random: random.wrapping_add(attempt as u128), sent_at: node.time() };
        let key = id.key(slot);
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
        let Some(settled) = settle(node, key, deadline).await else { return Err(failure) };
        match settled.receipt {
            Receipt::Reply(reply) => return CallReply::decode(reply).map_err(|_| failure),
            Receipt::Applied => return Err(failure),
            Receipt::Cancelled if settled.precedes_expiry_of(id) => {}
            // The shard may merely be ahead since an earlier jump. If the receipt did expire, an
            // error would lose the same item.
            Receipt::Cancelled if request.only_takes_items() && node.now() <= deadline => {}
            Receipt::Cancelled => return Err(failure),
        }
        // A blocked client may have disconnected or timed out meanwhile, so its caller decides.
        if request.waited_ms.is_some() || node.now() >= repeat_until || attempt == ATTEMPTS_MAX {
            return Err(Failure::interrupted());
        }
    }
    request.receipt = None;
    call(node, request).await
}

/// Reads the receipt, or cancels the call if there is none.
async fn settle(node: &dyn Gateway, key: Key, deadline: Instant) -> Option<Settled> {
    let cancel =
        Change::Put { value: Receipt::Cancelled.encode(), ttl: Some(Ttl::For(CANCELLATION_TIME)) };
    // With a second get, the limit for results could be lower than the one for receipts.
    let head = Operation::Head(key.clone());
    let get = Operation::Get(key.clone());
    let transaction = Transaction {
        checks: vec![Check { key: key.clone(), expected: Expected::Exists(false) }],
        then: vec![Operation::Write(Mutation::new(key, cancel)), head],
        otherwise: vec![get],
        request_id: None,
    };
    let attempt = async || {
        let timeout = TIMEOUT.min(deadline.saturating_since(node.now()));
        if timeout.is_zero() {
            return Err(());
        }
        // The call must be cancelled above all if its client has left.
        let send = || requests::transact(transaction.clone()).send(node, timeout);
        on_behalf_of(node, None, send).await.map_err(drop)
    };
    let retry = Retry { is_temporary: |()| true, pause: PAUSE, until: deadline };
    match retry.run(node, attempt).await.ok()?.results.pop()? {
        OperationResult::Head(head) => {
            Some(Settled { receipt: Receipt::Cancelled, expires_at: head.expires_at? })
        }
        OperationResult::Value { value, expires_at, .. } => {
            Some(Settled { receipt: Receipt::decode(value), expires_at: expires_at? })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
