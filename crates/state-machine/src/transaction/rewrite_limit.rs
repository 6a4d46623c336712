//! Refuses a transaction whose rewrites do not fit into memory together (decision 33).
//!
//! Only the store knows the sizes of the values, and all replicas must agree. So the leader puts
//! its limit into the entry, and each replica compares before it reads a large value.

use crate::apply::entry_applier::EntryApplier;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::transaction::Part;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{Edit, Operation};
use std::collections::BTreeMap;

impl<S: StateStore> EntryApplier<'_, S> {
    pub(super) fn refusal_of_rewrites(
        &mut self,
        part: &Part,
        limit: Option<u32>,
    ) -> Result<Option<Reply>, StoreError> {
        let Some(limit) = limit else { return Ok(None) };
        let transaction = &part.transaction;
        let bytes = self.copied_bytes(transaction.branch(true))?
            + self.copied_bytes(transaction.branch(false))?;
        if bytes <= limit.into() {
            return Ok(None);
        }
        let detail = format!(
            "the transaction would copy {bytes} bytes of stored values besides its largest one, \
             and the limit is {limit}: send its commands separately, or raise --memory-bytes"
        );
        Ok(Some(Reply::Failed(Failure::not_applied(FailureReason::TooLarge, detail))))
    }

    /// An upper bound, without the largest copy: a value of any allowed size can be rewritten.
    fn copied_bytes(&mut self, operations: &[Operation]) -> Result<u64, StoreError> {
        let mut lengths = BTreeMap::new();
        let mut sum = 0;
        let mut largest = 0;
        for mutation in operations.iter().filter_map(Operation::mutation) {
            let key = &mutation.key;
            let before = match lengths.get(key) {
                Some(length) => *length,
                None => self.find(key)?.map_or(0, |stored| u64::from(stored.head.value_bytes)),
            };
            if mutation.rewrites_value() {
                sum += before;
                largest = largest.max(before);
            }
            let written = (mutation.data_bytes() - key.as_bytes().len()) as u64;
            let after = match mutation.as_edit() {
                Some(Edit::Splice { offset: None, .. }) => before + written,
                _ => before.max(written),
            };
            lengths.insert(key, after);
        }
        Ok(sum - largest)
    }
}
