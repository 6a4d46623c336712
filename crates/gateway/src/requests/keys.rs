//! Operations on keys. The node finds their shards, also during a split or a merge.

use crate::TypedRequest;
use bytes::Bytes;
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::scan::{ScanPage, ScanRequest};
use flotilla_types::{
    Key, KeyHead, Mutation, MutationResult, Operation, OperationResult, Stored, Tag, Timestamp,
    Transaction, TransactionResult, Version, WriteRefusal,
};

/// The result of a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub row: Option<Row>,
    /// Of a stale get: the replica had applied all entries that were committed this long ago.
    pub lag_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub version: Version,
    pub tag: Tag,
    pub value: Bytes,
    pub expires_at: Option<Timestamp>,
}

impl Row {
    /// The row that a get in a transaction has found.
    pub fn of(result: OperationResult) -> Option<Row> {
        assert!(!matches!(result, OperationResult::NotKept), "a read has all its values");
        let OperationResult::Value { version, tag, value, expires_at } = result else {
            return None;
        };
        Some(Row { version, tag, value, expires_at })
    }

    pub fn into_stored(self) -> Stored {
        let head = KeyHead::of_value(self.version, self.tag, &self.value, self.expires_at);
        Stored::new(head, self.value)
    }
}

/// A linearizable read.
#[inline]
pub fn get(key: Key) -> TypedRequest<Found> {
    TypedRequest::new(Request::Get { key }, found)
}

/// Reads from any replica, even if that replica is behind.
pub fn get_stale(key: Key) -> TypedRequest<Found> {
    TypedRequest::new(Request::GetStale { key }, found)
}

fn found(reply: Reply) -> Option<Found> {
    let row = match reply {
        Reply::Value { version, tag, value, expires_at } => {
            Some(Row { version, tag, value, expires_at })
        }
        Reply::Absent => None,
        Reply::Stale { lag_ms, reply } => {
            return Some(Found { lag_ms: Some(lag_ms), ..found(*reply)? });
        }
        _ => return None,
    };
    Some(Found { row, lag_ms: None })
}

#[inline]
pub fn write(mutation: Mutation) -> TypedRequest<MutationResult> {
    TypedRequest::new(Request::Write(mutation), |reply| match reply {
        Reply::Written(result) => Some(result),
        _ => None,
    })
}

/// The transaction has no request id.
pub fn transact(transaction: Transaction) -> TypedRequest<TransactionResult> {
    TypedRequest::new(Request::Transaction(Box::new(transaction)), |reply| match reply {
        Reply::Transaction(result) => Some(result),
        _ => None,
    })
}

/// Like [`transact`], but the transaction may have a request id, which a shard may refuse.
pub fn transact_idempotent(
    transaction: Transaction,
) -> TypedRequest<Result<TransactionResult, WriteRefusal>> {
    TypedRequest::new(Request::Transaction(Box::new(transaction)), |reply| match reply {
        Reply::Transaction(result) => Some(Ok(result)),
        Reply::Written(MutationResult::Refused(refusal)) => Some(Err(refusal)),
        _ => None,
    })
}

/// Runs the operations at one moment. A single get or write needs no transaction.
pub fn run(operations: Vec<Operation>) -> TypedRequest<TransactionResult> {
    let request = match <[Operation; 1]>::try_from(operations) {
        Ok([Operation::Get(key)]) => Request::Get { key },
        Ok([Operation::Write(mutation)]) => Request::Write(mutation),
        Ok(head) => return transact(Transaction::of(head.into())),
        Err(operations) => return transact(Transaction::of(operations)),
    };
    TypedRequest::new(request, |reply| match reply {
        Reply::Value { version, tag, value, expires_at } => {
            Some(only(OperationResult::Value { version, tag, value, expires_at }))
        }
        Reply::Absent => Some(only(OperationResult::Absent)),
        Reply::Written(result) => Some(only(OperationResult::Written(result))),
        _ => None,
    })
}

fn only(result: OperationResult) -> TransactionResult {
    TransactionResult { succeeded: true, results: vec![result] }
}

/// Reads one page of a range.
pub fn scan(request: ScanRequest) -> TypedRequest<ScanPage> {
    TypedRequest::new(Request::Scan(request), |reply| match reply {
        Reply::Page(page) => Some(page),
        _ => None,
    })
}

/// Returns the executor's encoded reply.
pub fn call(call: RoutedCall) -> TypedRequest<Bytes> {
    TypedRequest::new(Request::Call(Box::new(call)), |reply| match reply {
        Reply::Called(body) => Some(body),
        _ => None,
    })
}
