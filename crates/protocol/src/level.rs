//! Keeps the bytes of format level 2 out of a cluster whose upgrade is not finished.

use super::request::Request;
use super::restore::RestoreStep;
use super::transaction::{ShardRead, ShardWrite};
use super::watch::{KeyChange, ListRequest, Spaces, WatchRequest};
use flotilla_types::{Edit, Mutation, Operation};

impl Request {
    /// Whether it needs `Feature::Spaces`.
    pub fn has_spaces_or_types(&self) -> bool {
        let is_typed = |mutation: &Mutation| {
            matches!(mutation.as_edit(), Some(Edit::Store { .. } | Edit::Detach))
        };
        if self.keys().any(|key| !key.space().is_default()) || self.has_mutation(is_typed) {
            return true;
        }
        match self {
            Request::Scan(scan) => !scan.range.space.is_default(),
            Request::WriteShard(_, step)
                if let ShardWrite::Restore(RestoreStep::Load { changes, .. }) = &**step =>
            {
                changes.iter().any(KeyChange::has_space_or_type)
            }
            Request::ReadShard(_, read) => match &**read {
                ShardRead::Counts(_) | ShardRead::Deadlines(_) => true,
                ShardRead::SaveCursor(_, key) => !key.space().is_default(),
                // The cursor comes from the id of a client.
                ShardRead::List(ListRequest { after: Some(key), .. })
                    if !key.space().is_default() =>
                {
                    true
                }
                ShardRead::List(ListRequest { filter, .. })
                | ShardRead::Watch(WatchRequest { filter, .. }) => {
                    filter.spaces != Spaces::default()
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Before `Feature::Spaces`, all keys are strings, and nodes may not know that condition.
    pub fn drop_string_conditions(&mut self) {
        let drop_from = |mutation: &mut Mutation| {
            if mutation.condition.requires_string() {
                mutation.condition.if_none_match = None;
            }
        };
        match self {
            Request::Write(mutation) => drop_from(mutation),
            Request::Transaction(transaction) => {
                for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
                    if let Operation::Write(mutation) = operation {
                        drop_from(mutation);
                    }
                }
            }
            _ => {}
        }
    }
}

impl KeyChange {
    /// Whether it needs `Feature::Spaces`.
    pub fn has_space_or_type(&self) -> bool {
        !self.key.space().is_default() || !self.tag.is_string()
    }
}
