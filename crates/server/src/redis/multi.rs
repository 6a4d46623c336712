//! `MULTI`, `EXEC` and `WATCH`. The queued commands become one transaction, and the versions of the
//! watched keys its checks. If one of the commands needs an executor, they become one call.

use super::RedisServer;
use super::absent_keys::{self, AbsentKeys};
use super::calls::{self, CallError, Origin};
use super::requests::unexpected;
use super::session::Session;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Command, ConnectionCall, Flags, Invocation, Parsed, PubSubCall};
use flotilla_types::{Check, Expected, Key, Operation, OperationResult, Space, Transaction};
use std::collections::{BTreeMap, BTreeSet};

/// How often `EXEC` starts again because a key of an `MSETNX` was created or deleted meanwhile.
const TRIES_MAX: usize = 16;
/// A command with a large reply counts as this many bytes.
const VERBOSE_BYTES: usize = 128 << 10;

#[derive(Default)]
pub(super) struct Multi {
    watched: BTreeMap<Key, Expected>,
    /// The watched keys that had no version.
    absent: Vec<AbsentKeys>,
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

pub(super) struct Queued {
    pub(super) command: &'static Command,
    pub(super) words: Vec<Bytes>,
    pub(super) call: Parsed,
}

impl Multi {
    pub(super) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    pub(super) fn database(&self) -> Option<Space> {
        self.database
    }

    pub(super) fn queued(&self) -> &[Queued] {
        self.queue.as_deref().unwrap_or_default()
    }

    pub(super) fn bytes(&self) -> usize {
        let operation_bytes = size_of::<Operation>() + size_of::<Queued>();
        self.data_bytes + self.operations * operation_bytes + self.words * size_of::<Bytes>()
    }

    pub(super) fn begin(&mut self) -> Result<(), Value> {
        if self.is_open() {
            return Err(Value::error("MULTI calls can not be nested"));
        }
        self.queue = Some(Vec::new());
        Ok(())
    }

    /// Takes the transaction. Afterwards, no key is watched.
    pub(super) fn end(&mut self, command: &str) -> Result<Multi, Value> {
        if self.is_open() {
            Ok(std::mem::take(self))
        } else {
            Err(Value::error(format_args!("{command} without MULTI")))
        }
    }

    /// A client may send `EXEC` before it reads that `WATCH` has failed. The commands must not run
    /// unguarded.
    pub(super) fn note_failed_watch(&mut self) {
        if !self.is_open() {
            self.error = Some(Value::Error(
                "EXECABORT Transaction discarded because WATCH failed.".to_owned(),
            ));
        }
    }

    /// Frees the commands and watched keys, if there are any. The next `EXEC` then fails.
    pub(super) fn abandon(&mut self, error: Value) {
        if self.is_open() || !self.watched.is_empty() {
            *self = Multi {
                queue: self.is_open().then(Vec::new),
                error: self.error.take().or(Some(error)),
                ..Multi::default()
            };
        }
    }

    pub(super) fn queue(
        &mut self,
        command: &'static Command,
        words: &[Bytes],
        call: Parsed,
        server: &RedisServer,
    ) -> Result<(), Value> {
        if command.has(Flags::NO_MULTI) {
            return Err(Value::error("Command not allowed inside a transaction"));
        }
        // The checks of a transaction cannot see its own writes.
        let checks_own_write = conditional_keys(&call).any(|key| self.written.contains(key));
        if checks_own_write && !server.has_calls() {
            return Err(Value::error(
                "MSETNX must come before other writes of its keys in a transaction",
            ));
        }
        if self.error.is_none() {
            let bytes = words.iter().map(Bytes::len).sum::<usize>();
            let has_pattern = matches!(call, Parsed::PubSub(PubSubCall::ListChannels(..)));
            let bytes = if command.has(Flags::VERBOSE) || has_pattern {
                VERBOSE_BYTES + 32 * bytes
            } else {
                bytes
            };
            self.grow(call.operations().len().max(1), bytes, server)?;
            for mutation in call.operations().iter().filter_map(Operation::mutation) {
                self.written.insert(mutation.key.clone());
            }
            if let Parsed::Connection(ConnectionCall::Select(database)) = call {
                self.database = Some(database);
            }
            self.needs_executor |= checks_own_write || matches!(call, Parsed::NeedsExecutor);
            self.words += words.len();
            self.queue.get_or_insert_default().push(Queued {
                command,
                words: words.to_vec(),
                call,
            });
        }
        Ok(())
    }

    fn grow(&mut self, operations: usize, bytes: usize, server: &RedisServer) -> Result<(), Value> {
        let operations_max = Transaction::OPERATIONS_MAX;
        let bytes_max = server.data_bytes_max();
        if self.operations + operations > operations_max || self.data_bytes + bytes > bytes_max {
            return Err(Value::error(format_args!(
                "the transaction is too large: the limits are {operations_max} operations and \
                 {bytes_max} bytes"
            )));
        }
        self.operations += operations;
        self.data_bytes += bytes;
        Ok(())
    }

    pub(super) async fn watch(
        &mut self,
        mut heads: Vec<Operation>,
        server: &RedisServer,
    ) -> Result<Value, Value> {
        if self.is_open() {
            return Err(Value::error("WATCH inside MULTI is not allowed"));
        }
        heads.retain(|head| !self.watched.contains_key(head.key()));
        let found = read_versions(heads.iter().map(Operation::key), server).await?;
        self.grow(found.len(), found.keys().map(|key| key.as_bytes().len()).sum(), server)?;
        let absent = found.iter().filter(|(_, expected)| **expected == Expected::Exists(false));
        let absent: Vec<Key> = absent.map(|(key, _)| key.clone()).collect();
        self.watched.extend(found);
        if !absent.is_empty() {
            self.absent.extend(Box::pin(absent_keys::locate(absent.clone(), &server.node)).await);
            // A key may have been created before the position was read.
            self.watched.extend(read_versions(absent.iter(), server).await?);
        }
        Ok(Value::OK)
    }

    /// Returns the calls, with a reply in place of each one with keys. `None`: a watched key has
    /// changed.
    pub(super) async fn exec(
        self,
        session: &mut Session<'_>,
    ) -> Result<Option<Vec<Parsed>>, Value> {
        let Multi { watched, absent, queue, error, needs_executor, .. } = self;
        if let Some(error) = error {
            return Err(error);
        }
        if !absent.is_empty() && Box::pin(has_appeared(absent, &watched, session.server)).await? {
            return Ok(None);
        }
        let queue = queue.unwrap_or_default();
        if needs_executor {
            return exec_as_call(queue, watched, session).await;
        }
        let server = session.server;
        let calls: Vec<Parsed> = queue.into_iter().map(|queued| queued.call).collect();
        let conditional: Vec<Key> = calls.iter().flat_map(conditional_keys).cloned().collect();
        for _ in 0..TRIES_MAX {
            // A transaction has one set of checks. So each `MSETNX` is decided here, and the checks
            // confirm that.
            let found = if conditional.is_empty() {
                watched.clone()
            } else {
                read_versions(watched.keys().chain(&conditional), server).await?
            };
            if watched.iter().any(|(key, expected)| found[key] != *expected) {
                return Ok(None);
            }
            let exists = |key: &Key| found[key] != Expected::Exists(false);
            let runs = |call: &Parsed| !conditional_keys(call).any(exists);
            let check = |key: &Key| Check {
                key: key.clone(),
                expected: watched.get(key).cloned().unwrap_or(Expected::Exists(exists(key))),
            };
            let checks = found.keys().map(check).collect();
            let running = calls.iter().filter(|call| runs(call));
            let then = running.flat_map(Parsed::operations).cloned().collect();
            let result = server.transact(Transaction { checks, ..Transaction::of(then) }).await?;
            if result.succeeded {
                return Ok(Some(with_replies(calls, &result.results, runs, server)));
            }
            if conditional.is_empty() {
                return Ok(None);
            }
        }
        Err(Value::Error(
            "TRYAGAIN other clients keep creating and deleting the keys of MSETNX".to_owned(),
        ))
    }
}

/// Whether one of the absent keys has existed since `WATCH`.
async fn has_appeared(
    absent: Vec<AbsentKeys>,
    watched: &BTreeMap<Key, Expected>,
    server: &RedisServer,
) -> Result<bool, Value> {
    // Unlike a read of the history, this one waits until all acknowledged writes are applied.
    let found = read_versions(absent.iter().flat_map(AbsentKeys::keys), server).await?;
    let differs = found.iter().any(|(key, version)| watched[key] != *version);
    Ok(differs || absent_keys::any_created(absent, &server.node).await)
}

async fn exec_as_call(
    mut queue: Vec<Queued>,
    watched: BTreeMap<Key, Expected>,
    session: &mut Session<'_>,
) -> Result<Option<Vec<Parsed>>, Value> {
    let mut commands = Vec::new();
    let mut sent = Vec::new();
    for Queued { command, words, call, .. } in &mut queue {
        match call {
            Parsed::Keys(_) | Parsed::SetIfAbsent(_) | Parsed::NeedsExecutor => {
                sent.push(Some(call))
            }
            // These two affect the later commands, and also run on the connection.
            Parsed::Connection(ConnectionCall::Select(_)) => sent.push(None),
            Parsed::Connection(ConnectionCall::Hello { .. }) => {
                // The executor needs no credentials.
                words.truncate(2);
                sent.push(None);
            }
            _ => continue,
        }
        commands.push(Invocation { command, words: std::mem::take(words) });
    }
    let mut request = session.call_of(commands);
    for (key, expected) in watched {
        let version = if let Expected::Version(version) = expected { Some(version) } else { None };
        request.watched.push((key, version));
    }
    let mut values = match calls::run(&mut request, Origin::Multi, session).await {
        Ok(values) => values.into_iter(),
        Err(CallError::WatchFailed) => return Ok(None),
        Err(error) => return Err(error.reply(session.server)),
    };
    for call in sent {
        let value = values.next().ok_or_else(unexpected)?;
        if let Some(call) = call {
            *call = Parsed::Reply(value);
        }
    }
    Ok(Some(queue.into_iter().map(|queued| queued.call).collect()))
}

/// The keys of an `MSETNX`. Other calls have none.
fn conditional_keys(call: &Parsed) -> impl Iterator<Item = &Key> {
    let puts = match call {
        Parsed::SetIfAbsent(puts) => puts.as_slice(),
        _ => &[],
    };
    puts.iter().map(Operation::key)
}

/// Replaces each call that has keys with its reply. `results` belong to the calls that have run.
fn with_replies(
    calls: Vec<Parsed>,
    mut results: &[OperationResult],
    has_run: impl Fn(&Parsed) -> bool,
    server: &RedisServer,
) -> Vec<Parsed> {
    let mut replies = Vec::with_capacity(calls.len());
    for call in calls {
        let count = if has_run(&call) { call.operations().len() } else { 0 };
        let (own, rest) = results.split_at(count);
        results = rest;
        replies.push(match call {
            Parsed::Keys(plan) => Parsed::Reply(server.reply(plan.shape, own)),
            Parsed::SetIfAbsent(_) => Parsed::Reply(Value::Integer(i64::from(count > 0))),
            call => call,
        });
    }
    replies
}

async fn read_versions(
    keys: impl Iterator<Item = &Key> + Clone,
    server: &RedisServer,
) -> Result<BTreeMap<Key, Expected>, Value> {
    let result = server
        .transact(Transaction::of(keys.clone().cloned().map(Operation::Head).collect()))
        .await?;
    let expected = |result| {
        if let OperationResult::Head(head) = result {
            Expected::Version(head.version)
        } else {
            Expected::Exists(false)
        }
    };
    Ok(keys.cloned().zip(result.results.into_iter().map(expected)).collect())
}

/// `MSETNX` outside of `MULTI`.
pub(super) async fn set_if_absent(
    puts: Vec<Operation>,
    server: &RedisServer,
) -> Result<Value, Value> {
    let checks = puts
        .iter()
        .map(|put| Check { key: put.key().clone(), expected: Expected::Exists(false) })
        .collect();
    let result = server.transact(Transaction { checks, ..Transaction::of(puts) }).await?;
    Ok(Value::Integer(result.succeeded.into()))
}
