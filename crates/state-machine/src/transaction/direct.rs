//! Applies a transaction in one pass if nothing can refuse it once its checks have held. Pipelines
//! of writes and most commits of calls are of this kind.
//!
//! The rows, versions and results must be those of a draft, because other releases use one.

use crate::apply::EntryError;
use crate::apply::entry_applier::EntryApplier;
use flotilla_storage::store::StateStore;
use flotilla_types::{
    Operation, OperationResult, Purpose, Transaction, TransactionResult, Version,
};

pub(crate) fn needs_draft(transaction: &Transaction) -> bool {
    let is_direct = |operation: &Operation| match operation {
        // A draft does not see the garbage markers that its own mutations cause.
        Operation::Write(mutation) => {
            mutation.as_edit().is_none_or(|edit| edit.lifetime().is_some())
                && mutation.key.internal_name(Purpose::Garbage).is_none()
        }
        Operation::Keep(_) => true,
        Operation::Get(_) | Operation::Head(_) | Operation::Watch(_) | Operation::Range(_) => false,
    };
    transaction.request_id.is_some() || !transaction.operations().all(is_direct)
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Runs `then`. The shard owns all its keys.
    pub(super) fn run_directly(
        &mut self,
        transaction: Transaction,
    ) -> Result<TransactionResult, EntryError> {
        let mut version = self.loaded.state.version;
        let first = Version(version.0 + 1);
        self.loaded.reserve_versions(transaction.mutations().count());
        let mut results = Vec::with_capacity(transaction.then.len());
        let mut replies = Vec::new();
        for operation in transaction.then {
            match operation {
                Operation::Write(mutation) => {
                    version.0 += 1;
                    results
                        .push(OperationResult::Written(self.apply_as(mutation, first, version)?));
                }
                Operation::Keep(kept) => {
                    replies.push(kept);
                    results.push(OperationResult::Absent);
                }
                read => unreachable!("{read:?} needs a draft"),
            }
        }
        for kept in replies {
            self.keep_reply(&kept)?;
        }
        Ok(TransactionResult { succeeded: true, results })
    }
}
