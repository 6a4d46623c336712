//! Applies packed puts. The rows, the digest and the events are those of single puts.

use super::EntryError;
use super::entry_applier::EntryApplier;
use flotilla_protocol::put_batch::Puts;
use flotilla_protocol::request::Reply;
use flotilla_storage::store::StateStore;
use flotilla_types::{Mutation, TransactionResult};

impl<S: StateStore> EntryApplier<'_, S> {
    pub(super) fn apply_puts(&mut self, puts: &Puts) -> Result<Reply, EntryError> {
        let mut mutations: Vec<Mutation> = Vec::with_capacity(puts.count());
        mutations.extend(puts.iter().map(|put| puts.mutation_of(put)));
        if let Some(refusal) = self.refusal_of_write(mutations.iter().map(|one| &one.key), None) {
            return Ok(refusal);
        }
        for mutation in mutations {
            self.apply_change(mutation)?;
        }
        Ok(Reply::Transaction(TransactionResult { succeeded: true, results: Vec::new() }))
    }
}
