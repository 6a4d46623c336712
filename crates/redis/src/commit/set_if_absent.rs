//! The transactions of `MSETNX`, which writes only if all its keys are absent.

use super::Values;
use super::batch::Batch;
use crate::Session;
use crate::error::BatchError;
use flotilla_api::redis::Value;
use flotilla_commands::Parsed;
use flotilla_protocol::terms::Relief;
use flotilla_types::{Check, Expected, Key, Operation, Transaction};

/// How often `EXEC` starts again because a key of an `MSETNX` was created or deleted meanwhile.
const TRIES_MAX: usize = 16;

/// `MSETNX` outside of `MULTI`.
pub(super) async fn run_alone(
    puts: Vec<Operation>,
    session: &Session<'_>,
) -> Result<Value, BatchError> {
    let checks = puts
        .iter()
        .map(|put| Check { key: put.key().clone(), expected: Expected::Exists(false) })
        .collect();
    let transaction = Transaction { checks, ..Transaction::of(puts) };
    let result = session.service.transact(transaction, session.relief).await?;
    Ok(Value::Integer(result.succeeded.into()))
}

impl Batch<'_> {
    /// A transaction has one set of checks. So each `MSETNX` is decided here, and the checks
    /// confirm that. Without an `MSETNX`, this sends one request.
    pub(super) async fn run_as_full_transaction(&self) -> Values {
        let service = self.session.service;
        let commands = || self.commands().map(|queued| &queued.parsed);
        let conditional: Vec<&Key> = commands().flat_map(conditional_keys).collect();
        for _ in 0..TRIES_MAX {
            let found = service.read_versions(Operation::Head, conditional.iter().copied()).await?;
            let exists = |key: &Key| found[key] != Expected::Exists(false);
            let runs = |parsed: &Parsed| !conditional_keys(parsed).any(exists);
            let check =
                |key: &Key| Check { key: key.clone(), expected: Expected::Exists(exists(key)) };
            let checks = self.watches.iter().cloned().chain(found.keys().map(check)).collect();
            let running = commands().filter(|parsed| runs(parsed));
            let then = running.flat_map(Parsed::operations).cloned().collect();
            let transaction = Transaction { checks, ..Transaction::of(then) };
            let result = service.transact(transaction, self.session.relief).await?;
            if result.succeeded || conditional.is_empty() {
                return self.values_of(&result, runs);
            }
            let only_watches =
                Transaction { checks: self.watches.to_vec(), ..Transaction::default() };
            if !service.transact(only_watches, Relief::None).await?.succeeded {
                return Err(BatchError::WatchFailed);
            }
        }
        Err(BatchError::Refused(Value::Error(
            "TRYAGAIN other clients keep creating and deleting the keys of MSETNX".to_owned(),
        )))
    }
}

/// The keys of an `MSETNX`. Other commands have none.
pub(crate) fn conditional_keys(parsed: &Parsed) -> impl Iterator<Item = &Key> {
    let puts = match parsed {
        Parsed::SetIfAbsent(puts) => puts.as_slice(),
        _ => &[],
    };
    puts.iter().map(Operation::key)
}
