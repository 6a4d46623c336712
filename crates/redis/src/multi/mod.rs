//! `MULTI`, `EXEC` and `WATCH`. The queued commands become one transaction, and the versions of the
//! watched keys its checks. If a command needs an executor, or the keys are busy, they are a call.

mod histories;

use crate::calls::{self, Origin};
use crate::command_memory::too_large;
use crate::error::BatchError;
use crate::requests::Tried;
use crate::{Service, Session};
use bytes::Bytes;
use flotilla_api::redis::{ARGUMENTS_MAX, Value};
use flotilla_commands::{Command, ConnectionCommand, Flags, Invocation, Parsed, PubSubCommand};
use flotilla_feed::Histories;
use flotilla_protocol::terms::{Relief, Terms};
use flotilla_types::{
    Check, Expected, Feature, IdMap, Key, Operation, OperationResult, Space, Transaction,
    planted_bug,
};
use futures_util::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};

/// How often `EXEC` starts again because a key of an `MSETNX` was created or deleted meanwhile.
const TRIES_MAX: usize = 16;
/// A command with a large reply counts as this many bytes.
const VERBOSE_BYTES: usize = 128 << 10;
const QUEUED_OPERATION_BYTES: usize = size_of::<Operation>() + size_of::<Queued>();
/// A running operation needs as much memory as this many arguments.
const WORDS_PER_OPERATION: usize = 16;

#[derive(Default)]
pub(crate) struct Multi {
    watched: BTreeMap<Key, Expected>,
    /// Before `Feature::RecentRemovals`, the watched keys that had no version.
    histories: Histories,
    /// `None` before `MULTI`.
    queue: Option<Vec<Queued>>,
    /// That of the last queued `SELECT`.
    database: Option<Space>,
    needs_executor: bool,
    /// The keys that queued commands write.
    written: BTreeSet<Key>,
    /// The reply to `EXEC`, if it must not run.
    error: Option<Value>,
    operations: usize,
    words: usize,
    data_bytes: usize,
}

pub(crate) struct Queued {
    pub(crate) command: &'static Command,
    pub(crate) words: Vec<Bytes>,
    pub(crate) parsed: Parsed,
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
    pub(crate) fn note_failed_watch(&mut self) {
        if !self.is_open() {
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
        if checks_own_write && !service.node.allows(Feature::Calls) {
            return Err(Value::error(
                "MSETNX must come before other writes of its keys in a transaction",
            ));
        }
        if self.error.is_none() {
            let bytes = words.iter().map(Bytes::len).sum::<usize>();
            let has_pattern = matches!(parsed, Parsed::PubSub(PubSubCommand::ListChannels(..)));
            let bytes = if command.has(Flags::VERBOSE) || has_pattern {
                VERBOSE_BYTES + 32 * bytes
            } else {
                bytes
            };
            self.words += words.len();
            self.grow(parsed.operations().len().max(1), bytes, service)?;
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
        let is_exact = service.node.allows(Feature::RecentRemovals);
        let read = if is_exact { Operation::Watch } else { Operation::Head };
        // Each shard is read once. A read of all at one moment would need locks on busy keys.
        let slots = service.node.slots();
        let mut by_shard: IdMap<_, Vec<&Key>> = IdMap::new();
        for key in heads.iter().map(Operation::key) {
            by_shard.entry(slots.shard_of(key)).or_default().push(key);
        }
        let reads = by_shard.values().map(|keys| read_with(read, keys.iter().copied(), service));
        let found = BTreeMap::from_iter(try_join_all(reads).await?.into_iter().flatten());
        self.grow(found.len(), found.keys().map(|key| key.as_bytes().len()).sum(), service)?;
        let absent = found.iter().filter(|(_, expected)| **expected == Expected::Exists(false));
        let absent: Vec<Key> = absent.map(|(key, _)| key.clone()).collect();
        self.watched.extend(found);
        if !absent.is_empty() {
            Box::pin(self.watch_histories(absent, service)).await?;
        }
        Ok(Value::OK)
    }

    /// Returns the commands, with a reply in place of each one with keys. `None`: a watched key has
    /// changed.
    pub(crate) async fn exec(
        self,
        session: &mut Session<'_>,
    ) -> Result<Option<Vec<Parsed>>, Value> {
        if let Some(error) = self.error {
            return Err(error);
        }
        if !self.histories.is_empty() && Box::pin(self.has_appeared(session.service)).await? {
            return Ok(None);
        }
        let service = session.service;
        let is_small = is_small(self.cost_in_operations(), self.bytes());
        let Multi { watched, queue, needs_executor, .. } = self;
        let mut queue = queue.unwrap_or_default();
        let watches =
            Vec::from_iter(watched.into_iter().map(|(key, expected)| Check { key, expected }));
        if needs_executor {
            let result = exec_as_call(&mut queue, &watches, None, session).await;
            return replies_of_call(result, queue, service);
        }
        let parsed = || queue.iter().map(|queued| &queued.parsed);
        let conditional: Vec<Key> = parsed().flat_map(conditional_keys).cloned().collect();
        if is_small && conditional.is_empty() {
            let then = parsed().flat_map(Parsed::operations).cloned().collect();
            let transaction = Transaction { checks: watches.clone(), ..Transaction::of(then) };
            match service
                .try_transaction(transaction, Terms { relief: session.relief, ..Terms::default() })
                .await
                .map_err(|failure| service.failure_reply(failure))?
            {
                Tried::Done(result) => {
                    let replies =
                        || with_replies(into_parsed(queue), &result.results, |_| true, service);
                    return Ok(result.succeeded.then(replies));
                }
                Tried::Busy { has_lost } => {
                    match exec_as_call(&mut queue, &watches, Some(has_lost), session).await {
                        Err(error) if error.is_refusal_of_call() => {}
                        result => return replies_of_call(result, queue, service),
                    }
                }
            }
        }
        let commands = into_parsed(queue);
        for _ in 0..TRIES_MAX {
            // A transaction has one set of checks. So each `MSETNX` is decided here, and the checks
            // confirm that.
            let found = read_versions(conditional.iter(), service).await?;
            let exists = |key: &Key| found[key] != Expected::Exists(false);
            let runs = |parsed: &Parsed| !conditional_keys(parsed).any(exists);
            let check =
                |key: &Key| Check { key: key.clone(), expected: Expected::Exists(exists(key)) };
            let checks = watches.iter().cloned().chain(found.keys().map(check)).collect();
            let running = commands.iter().filter(|parsed| runs(parsed));
            let then = running.flat_map(Parsed::operations).cloned().collect();
            let result = service
                .transact(Transaction { checks, ..Transaction::of(then) }, session.relief)
                .await?;
            if result.succeeded {
                return Ok(Some(with_replies(commands, &result.results, runs, service)));
            }
            if conditional.is_empty() {
                return Ok(None);
            }
            let only_watches = Transaction { checks: watches.clone(), ..Transaction::default() };
            if !service.transact(only_watches, Relief::None).await?.succeeded {
                return Ok(None);
            }
        }
        Err(Value::Error(
            "TRYAGAIN other clients keep creating and deleting the keys of MSETNX".to_owned(),
        ))
    }
}

/// Whether a transaction of this size becomes a call if its keys are busy.
pub(crate) fn is_small(operations: usize, bytes: usize) -> bool {
    operations <= 64 && bytes <= 64 << 10
}

fn into_parsed(queue: Vec<Queued>) -> Vec<Parsed> {
    queue.into_iter().map(|queued| queued.parsed).collect()
}

fn replies_of_call(
    result: Result<(), BatchError>,
    queue: Vec<Queued>,
    service: &Service,
) -> Result<Option<Vec<Parsed>>, Value> {
    match result {
        Ok(()) => Ok(Some(into_parsed(queue))),
        Err(BatchError::WatchFailed) => Ok(None),
        Err(error) => Err(error.reply(service)),
    }
}

/// Takes the words of the commands with keys. If the call runs, replaces them with their replies.
/// `has_lost` is set if they can run as a transaction too, whose writes watches see one by one.
async fn exec_as_call(
    queue: &mut [Queued],
    watches: &[Check],
    has_lost: Option<bool>,
    session: &mut Session<'_>,
) -> Result<(), BatchError> {
    let mut commands = Vec::new();
    let mut sent = Vec::new();
    for Queued { command, words, parsed, .. } in queue {
        match parsed {
            Parsed::Keys(_) | Parsed::SetIfAbsent(_) | Parsed::NeedsExecutor => {
                sent.push(Some(parsed))
            }
            // These two affect the later commands, and also run on the connection.
            Parsed::Connection(ConnectionCommand::Select(_)) => sent.push(None),
            Parsed::Connection(ConnectionCommand::Hello { .. }) => {
                // The executor needs no credentials.
                words.truncate(2);
                sent.push(None);
            }
            _ => continue,
        }
        commands.push(Invocation { command, words: std::mem::take(words) });
    }
    let mut request = session.call_of(commands);
    request.hints.has_lost = has_lost == Some(true);
    if has_lost.is_some() && session.service.node.allows(Feature::JoinedCalls) {
        request.units = (0..request.commands.len() as u32).collect();
    }
    for Check { key, expected } in watches.iter().cloned() {
        let version = if let Expected::Version(version) = expected { Some(version) } else { None };
        if let Expected::AbsentSince(version) = expected {
            request.absent_since.push((key.clone(), version));
        }
        request.watched.push((key, version));
    }
    planted_bug!(session.service.node, WatchedKeysNotSent, request.watched.clear());
    let mut values = calls::run(&mut request, Origin::Multi, None, session).await?.into_iter();
    for parsed in sent {
        let value = values.next().expect("each command has a reply");
        if let Some(parsed) = parsed {
            *parsed = Parsed::Reply(value);
        }
    }
    Ok(())
}

/// The keys of an `MSETNX`. Other commands have none.
fn conditional_keys(parsed: &Parsed) -> impl Iterator<Item = &Key> {
    let puts = match parsed {
        Parsed::SetIfAbsent(puts) => puts.as_slice(),
        _ => &[],
    };
    puts.iter().map(Operation::key)
}

/// Replaces each command that has keys with its reply. `results` belong to those that have run.
fn with_replies(
    commands: Vec<Parsed>,
    mut results: &[OperationResult],
    has_run: impl Fn(&Parsed) -> bool,
    service: &Service,
) -> Vec<Parsed> {
    let mut replies = Vec::with_capacity(commands.len());
    for parsed in commands {
        let count = if has_run(&parsed) { parsed.operations().len() } else { 0 };
        let (own, rest) = results.split_at(count);
        results = rest;
        replies.push(match parsed {
            Parsed::Keys(plan) => Parsed::Reply(service.reply(plan.shape, own)),
            Parsed::SetIfAbsent(_) => Parsed::Reply(Value::Integer(i64::from(count > 0))),
            parsed => parsed,
        });
    }
    replies
}

async fn read_versions(
    keys: impl Iterator<Item = &Key> + Clone,
    service: &Service,
) -> Result<BTreeMap<Key, Expected>, Value> {
    read_with(Operation::Head, keys, service).await
}

async fn read_with(
    read: fn(Key) -> Operation,
    keys: impl Iterator<Item = &Key> + Clone,
    service: &Service,
) -> Result<BTreeMap<Key, Expected>, Value> {
    let reads: Vec<Operation> = keys.clone().cloned().map(read).collect();
    if reads.is_empty() {
        return Ok(BTreeMap::new());
    }
    let result = service.transact(Transaction::of(reads), Relief::None).await?;
    let expected = |result| match result {
        OperationResult::Head(head) => Expected::Version(head.version),
        OperationResult::AbsentAt(version) => Expected::AbsentSince(version),
        _ => Expected::Exists(false),
    };
    Ok(keys.cloned().zip(result.results.into_iter().map(expected)).collect())
}

/// `MSETNX` outside of `MULTI`.
pub(crate) async fn set_if_absent(
    puts: Vec<Operation>,
    relief: Relief,
    service: &Service,
) -> Result<Value, Value> {
    let checks = puts
        .iter()
        .map(|put| Check { key: put.key().clone(), expected: Expected::Exists(false) })
        .collect();
    let result = service.transact(Transaction { checks, ..Transaction::of(puts) }, relief).await?;
    Ok(Value::Integer(result.succeeded.into()))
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
