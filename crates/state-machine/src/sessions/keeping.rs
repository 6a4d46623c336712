//! Which values of a transaction's reply its session keeps. The executor has the same rule for the
//! replies of calls.

use crate::format::entry::Mutations;
use flotilla_protocol::request::Reply;
use flotilla_protocol::session::{KEPT_BYTES_MAX, kept_length_max};
use flotilla_protocol::transaction::ShardReply;
use flotilla_types::{Edit, Mutation, OperationResult, Transaction, Ttl};
use std::borrow::Cow;
use std::collections::BTreeSet;

pub(super) enum Keeping {
    /// The reply may have the only copy of a value.
    All,
    /// The operations may be the unrelated commands of a pipeline, so each counts alone.
    ShortValues,
    /// All or nothing, in the earlier formats of entries.
    UpTo(usize),
}

impl Keeping {
    pub(super) fn of(transaction: &Transaction, entry: &Mutations) -> Keeping {
        let is_partial = entry.rules().keeps_partial_results;
        let replaces = |mutation: &Mutation| match mutation.as_edit() {
            // A time in the past deletes the key.
            Some(Edit::SetDeadline { ttl: Some(Ttl::Until(_)), .. }) => true,
            Some(Edit::SetDeadline { ttl: Some(Ttl::For(time)), .. }) if time.is_zero() => true,
            Some(Edit::SetDeadline { .. }) => !is_partial,
            _ => true,
        };
        let mut read = BTreeSet::new();
        let mut count = 0;
        for operation in transaction.operations() {
            if operation.is_get() {
                read.insert(operation.key());
            } else if read.contains(operation.key()) && operation.mutation().is_some_and(replaces) {
                return Keeping::All;
            }
            count += 1;
        }
        if is_partial {
            Keeping::ShortValues
        } else {
            Keeping::UpTo(KEPT_BYTES_MAX + count * OperationResult::Absent.bytes())
        }
    }

    pub(super) fn select(self, reply: &Reply) -> Option<Cow<'_, Reply>> {
        match self {
            Keeping::UpTo(bytes_max) if reply.value_bytes() > bytes_max => None,
            Keeping::ShortValues if reply.value_bytes() > KEPT_BYTES_MAX => {
                Some(Cow::Owned(without_long_values(reply.clone())))
            }
            _ => Some(Cow::Borrowed(reply)),
        }
    }
}

fn without_long_values(mut reply: Reply) -> Reply {
    let branches = match &mut reply {
        Reply::Transaction(result) => vec![&mut result.results],
        Reply::Shard(ShardReply::Prepared(vote)) => vec![&mut vote.then, &mut vote.otherwise],
        _ => Vec::new(),
    };
    let length_of = |result: &OperationResult| match result {
        OperationResult::Value { value, .. } => value.len(),
        _ => 0,
    };
    let length_max =
        kept_length_max(branches.iter().flat_map(|branch| branch.iter()).map(length_of));
    for result in branches.into_iter().flatten() {
        if length_of(result) > length_max {
            *result = OperationResult::NotKept;
        }
    }
    reply
}
