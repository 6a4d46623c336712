//! `MULTI`, `EXEC` and `WATCH`: queues commands, and remembers the versions of watched keys.
//! `commit` runs the commands, with these versions as their checks.

use crate::command_memory::too_large;
use crate::commit::{self, LoneMulti, Queued, conditional_keys};
use crate::error::{BatchError, is_temporary};
use crate::{Service, Session};
use bytes::Bytes;
use flotilla_api::redis::{ARGUMENTS_MAX, Value};
use flotilla_commands::{Command, ConnectionCommand, Flags, Parsed, PubSubCommand};
use flotilla_types::{Check, Expected, IdMap, Key, Operation, Space};
use futures_util::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};

/// A command with a large reply counts as this many bytes.
const VERBOSE_BYTES: usize = 128 << 10;
const QUEUED_OPERATION_BYTES: usize = size_of::<Operation>() + size_of::<Queued>();
/// A running operation needs as much memory as this many arguments.
const WORDS_PER_OPERATION: usize = 16;

#[derive(Default)]
pub(crate) struct Multi {
    watched: BTreeMap<Key, Expected>,
    /// `None` before `MULTI`.
    queue: Option<Vec<Queued>>,
    /// That of the last queued `SELECT`.
    database: Option<Space>,
    needs_executor: bool,
    /// The keys that queued commands write.
    written: BTreeSet<Key>,
    /// The reply to `EXEC`, if it must not run.
    error: Option<Value>,
    /// That error comes from a failure of the cluster, so `EXEC` counts as a failed write.
    has_failed: bool,
    operations: usize,
    words: usize,
    data_bytes: usize,
}

impl Multi {
    pub(crate) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    pub(crate) fn database(&self) -> Option<Space> {
        self.database
    }

    pub(crate) fn queued(&self) -> &[Queued] {
        self.queue.as_deref().unwrap_or_default()
    }

    /// The error is the reply to `EXEC`.
    pub(crate) fn into_queued(self) -> Result<Vec<Queued>, Value> {
        self.error.map_or(Ok(self.queue.unwrap_or_default()), Err)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub(crate) fn watches_keys(&self) -> bool {
        !self.watched.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.data_bytes + self.operations * QUEUED_OPERATION_BYTES + self.words * size_of::<Bytes>()
    }

    /// About how much a command adds to [`Multi::bytes`].
    pub(crate) fn bytes_for(operations: usize, words: &[Bytes]) -> usize {
        let data_bytes: usize = words.iter().map(Bytes::len).sum();
        data_bytes + operations * QUEUED_OPERATION_BYTES + size_of_val(words)
    }

    /// The size of `EXEC`, as a number of operations.
    pub(crate) fn cost_in_operations(&self) -> usize {
        self.operations.max(self.words / WORDS_PER_OPERATION)
    }

    pub(crate) fn begin(&mut self) -> Result<(), Value> {
        if self.is_open() {
            return Err(Value::error("MULTI calls can not be nested"));
        }
        self.queue = Some(Vec::new());
        Ok(())
    }

    /// Takes the transaction. Afterwards, no key is watched.
    pub(crate) fn end(&mut self, command: &str) -> Result<Multi, Value> {
        if self.is_open() {
            Ok(std::mem::take(self))
        } else {
            Err(Value::error(format_args!("{command} without MULTI")))
        }
    }

    /// A client may send `EXEC` before it reads that `WATCH` has failed. The commands must not run
    /// unguarded.
    pub(crate) fn note_failed_watch(&mut self, error: &Value) {
        if !self.is_open() {
            self.has_failed |= is_temporary(error);
            self.error = Some(Value::Error(
                "EXECABORT Transaction discarded because WATCH failed.".to_owned(),
            ));
        }
    }

    /// Frees the commands and watched keys, if there are any. The next `EXEC` then fails.
    pub(crate) fn abandon(&mut self, error: Value) {
        if self.is_open() || !self.watched.is_empty() {
            *self = Multi {
                queue: self.is_open().then(Vec::new),
                has_failed: self.has_failed || is_temporary(&error),
                error: self.error.take().or(Some(error)),
                ..Multi::default()
            };
        }
    }

    pub(crate) fn queue(
        &mut self,
        command: &'static Command,
        words: &[Bytes],
        parsed: Parsed,
        service: &Service,
    ) -> Result<(), Value> {
        if command.has(Flags::NO_MULTI) {
            return Err(Value::error("Command not allowed inside a transaction"));
        }
        // The checks of a transaction cannot see its own writes.
        let checks_own_write = conditional_keys(&parsed).any(|key| self.written.contains(key));
        if self.error.is_none() {
            let bytes = words.iter().map(Bytes::len).sum::<usize>();
            let has_pattern = matches!(parsed, Parsed::PubSub(PubSubCommand::ListChannels(..)));
            let bytes = if command.has(Flags::VERBOSE) || has_pattern {
                VERBOSE_BYTES + 32 * bytes
            } else {
                bytes
            };
            self.words += words.len();
            let operations = if parsed.edits_bits() { 1 } else { parsed.operations().len().max(1) };
            self.grow(operations, bytes, service)?;
            for mutation in parsed.operations().iter().filter_map(Operation::mutation) {
                self.written.insert(mutation.key.clone());
            }
            if let Parsed::Connection(ConnectionCommand::Select(database)) = parsed {
                self.database = Some(database);
            }
            self.needs_executor |= checks_own_write || matches!(parsed, Parsed::NeedsExecutor);
            self.queue.get_or_insert_default().push(Queued {
                command,
                words: words.to_vec(),
                parsed,
            });
        }
        Ok(())
    }

    fn grow(&mut self, operations: usize, bytes: usize, service: &Service) -> Result<(), Value> {
        let operations_max = service.settings().command_keys_max;
        let words_max = (operations_max * WORDS_PER_OPERATION).max(ARGUMENTS_MAX as usize);
        let limits = [
            (self.operations + operations, operations_max, "operations"),
            (self.data_bytes + bytes, service.command_bytes_max(), "bytes"),
            (self.words, words_max, "arguments"),
        ];
        if let Some((_, limit, unit)) = limits.iter().find(|(size, limit, _)| size > limit) {
            return Err(too_large("the transaction is too large", format_args!("{limit} {unit}")));
        }
        self.operations += operations;
        self.data_bytes += bytes;
        Ok(())
    }

    pub(crate) async fn watch(
        &mut self,
        mut heads: Vec<Operation>,
        service: &Service,
    ) -> Result<Value, Value> {
        if self.is_open() {
            return Err(Value::error("WATCH inside MULTI is not allowed"));
        }
        heads.retain(|head| !self.watched.contains_key(head.key()));
        // Each shard is read once. A read of all at one moment would need locks on busy keys.
        let slots = service.node.slots();
        let mut by_shard: IdMap<_, Vec<&Key>> = IdMap::new();
        for key in heads.iter().map(Operation::key) {
            by_shard.entry(slots.shard_of(key)).or_default().push(key);
        }
        let reads = by_shard
            .values()
            .map(|keys| service.read_versions(Operation::Watch, keys.iter().copied()));
        let found = try_join_all(reads).await.map_err(|error| error.reply(service))?;
        let found = BTreeMap::from_iter(found.into_iter().flatten());
        self.grow(found.len(), found.keys().map(|key| key.as_bytes().len()).sum(), service)?;
        self.watched.extend(found);
        Ok(Value::OK)
    }

    /// Returns the commands, with a reply in place of each one with keys.
    pub(crate) async fn exec(self, session: &mut Session<'_>) -> Result<Vec<Parsed>, BatchError> {
        if let Some(error) = self.error {
            if self.has_failed {
                session.note_failed_write(&BatchError::behind_failed_write());
            }
            return Err(BatchError::Refused(error));
        }
        let multi = LoneMulti {
            operations: self.cost_in_operations(),
            bytes: self.bytes(),
            needs_executor: self.needs_executor,
            commands: self.queue.unwrap_or_default(),
            watches: self
                .watched
                .into_iter()
                .map(|(key, expected)| Check { key, expected })
                .collect(),
        };
        commit::run_lone_multi(multi, session).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_multi_gets_the_error_of_redis() {
        let mut multi = Multi::default();
        assert_eq!(multi.begin(), Ok(()));
        assert_eq!(multi.begin(), Err(Value::error("MULTI calls can not be nested")));
    }
}
