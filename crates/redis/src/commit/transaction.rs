//! Sends a batch as operations on strings, and divides their results among its commands.

use super::batch::Batch;
use super::{Queued, Values};
use crate::error::BatchError;
use flotilla_api::redis::Value;
use flotilla_commands::Parsed;
use flotilla_gateway::requests;
use flotilla_protocol::terms::Terms;
use flotilla_types::{Operation, Transaction, TransactionResult};

impl Batch<'_> {
    pub(super) async fn run_plainly(&self) -> Values {
        let request = requests::run(self.copy_operations()).with_relief(self.session.relief);
        self.values_of(&self.session.service.send(request).await?, |_| true)
    }

    pub(super) async fn run_with_space(&self) -> Values {
        let service = self.session.service;
        let result = service.run_alone(self.copy_operations(), self.session.relief).await?;
        self.values_of(&result, |_| true)
    }

    pub(super) async fn run_as_transaction(
        &self,
        is_try: bool,
        value_bytes_max: Option<u32>,
    ) -> Values {
        let transaction = Transaction {
            checks: self.watches.to_vec(),
            ..Transaction::of(self.copy_operations())
        };
        let request = requests::transact(transaction)
            .with_terms(Terms { is_try, value_bytes_max, ..Terms::default() })
            .with_relief(self.session.relief);
        self.values_of(&self.session.service.send(request).await?, |_| true)
    }

    fn copy_operations(&self) -> Vec<Operation> {
        let mut operations = Vec::with_capacity(self.parts.len());
        for part in self.parts {
            for queued in part.commands {
                operations.extend_from_slice(queued.parsed.operations());
            }
        }
        operations
    }

    /// `result` has the operations of the commands that have run. Only an `MSETNX` can be left out.
    pub(super) fn values_of(
        &self,
        result: &TransactionResult,
        has_run: impl Fn(&Parsed) -> bool,
    ) -> Values {
        if !result.succeeded {
            return Err(BatchError::WatchFailed);
        }
        let mut start = 0;
        let mut values = Vec::with_capacity(self.parts.len());
        for part in self.parts {
            for Queued { parsed, .. } in part.commands {
                let end = start + if has_run(parsed) { parsed.operations().len() } else { 0 };
                match parsed {
                    Parsed::Keys(plan) => {
                        let own = &result.results[start..end];
                        values.push(self.session.service.reply(plan.shape.clone(), own));
                    }
                    Parsed::SetIfAbsent(_) => values.push(Value::Integer(i64::from(end > start))),
                    Parsed::NeedsExecutor => unreachable!("only a call runs this command"),
                    _ => {}
                }
                start = end;
            }
        }
        Ok(values)
    }
}
