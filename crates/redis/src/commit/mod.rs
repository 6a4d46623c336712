//! Commits commands on keys: as a plain request, a transaction or a call (decision 101).
//!
//! [`form::next_form`] makes every choice between these. The callers bring the commands, and this
//! module knows neither how a pipeline forms steps nor how a `MULTI` is queued.
//!
//! | Module | Content |
//! |---|---|
//! | `form` | the choice, as a pure function; `tests` has its table |
//! | `batch` | commands that take effect at one moment; the loop over their forms |
//! | `transaction`, `call` | send a batch in one form, and divide its results |
//! | `set_if_absent` | the transactions of `MSETNX` |

mod batch;
mod call;
mod form;
mod set_if_absent;
#[cfg(test)]
mod tests;
mod transaction;

pub(crate) use batch::Part;
pub(crate) use set_if_absent::conditional_keys;

use crate::Session;
use crate::calls;
use crate::error::BatchError;
use batch::Batch;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallRequest, Command, Flags, Invocation, Parsed, Plan};
use flotilla_types::{Check, Transaction};
use form::{Content, Form, Source, Work, next_form};

/// A value for each command with keys.
pub(crate) type Values = Result<Vec<Value>, BatchError>;

/// A command that has yet to run.
pub(crate) struct Queued {
    pub(crate) command: &'static Command,
    pub(crate) words: Vec<Bytes>,
    pub(crate) parsed: Parsed,
}

/// A `MULTI` that cannot join a pipeline.
pub(crate) struct LoneMulti {
    pub(crate) commands: Vec<Queued>,
    pub(crate) watches: Vec<Check>,
    /// Also set if an `MSETNX` follows a write of its keys, which checks cannot see.
    pub(crate) needs_executor: bool,
    /// Its size, with the watched keys.
    pub(crate) operations: usize,
    pub(crate) bytes: usize,
}

impl Queued {
    pub(crate) fn writes(&self) -> bool {
        writes(self.command, &self.parsed)
    }

    /// Whether its reply comes from the commit. The connection answers the other commands.
    fn has_keys(&self) -> bool {
        matches!(self.parsed, Parsed::Keys(_) | Parsed::SetIfAbsent(_) | Parsed::NeedsExecutor)
    }
}

fn writes(command: &Command, parsed: &Parsed) -> bool {
    match parsed.operations() {
        [] => !command.is_read_only() || command.has(Flags::RUNS_SCRIPT),
        operations => operations.iter().any(|operation| operation.mutation().is_some()),
    }
}

/// The usual request of a client that waits for each reply.
#[inline]
pub(crate) fn run_lone_command(
    Queued { command, words, parsed }: Queued,
    session: &mut Session<'_>,
) -> impl Future<Output = Value> {
    run_command(Source::LoneCommand, parsed, Invocation { command, words }, session)
}

/// A command on strings that cannot join a pipeline. It never becomes a call, so it needs no words.
pub(crate) async fn run_large_command(parsed: Parsed, session: &mut Session<'_>) -> Value {
    run_command(Source::LargeCommand, parsed, Invocation::default(), session).await
}

/// Such a command has no second form. So it gives its arguments away, and needs no [`Batch`].
async fn run_command(
    source: Source,
    parsed: Parsed,
    invocation: Invocation,
    session: &mut Session<'_>,
) -> Value {
    let service = session.service;
    let content = match parsed {
        Parsed::Keys(_) => Content::Plans,
        Parsed::SetIfAbsent(_) => Content::SetIfAbsent,
        _ => Content::NeedsExecutor,
    };
    let form = next_form(&Work::new(source, content), None);
    let is_write = writes(invocation.command, &parsed);
    let error = match parsed {
        Parsed::Keys(Plan { operations, shape }) if matches!(form, Form::Plain { .. }) => {
            match service.run_alone(operations, session.relief).await {
                Ok(result) => return service.reply(shape, &result.results),
                Err(failure) => failure.into(),
            }
        }
        Parsed::Keys(Plan { operations, shape }) if matches!(form, Form::FullTransaction) => {
            match Box::pin(service.transact(Transaction::of(operations), session.relief)).await {
                Ok(result) => return service.reply(shape, &result.results),
                Err(error) => error,
            }
        }
        Parsed::SetIfAbsent(puts) if matches!(form, Form::FullTransaction) => {
            match Box::pin(set_if_absent::run_alone(puts, session)).await {
                Ok(reply) => return reply,
                Err(error) => error,
            }
        }
        _ => {
            assert!(matches!(form, Form::Call { .. }), "a single command has no other form");
            let mut call = session.call_of(vec![invocation]);
            match Box::pin(calls::run(&mut call, None, session)).await {
                Ok(mut values) => return values.remove(0),
                Err(error) => error,
            }
        }
    };
    if is_write {
        session.note_failed_write(&error);
    }
    error.reply(service)
}

/// Runs parts of a pipeline's step in their order, at one moment. `space` is for their replies, or
/// `None` for the only part of its step. `empty_call` is a call of the connection without commands.
pub(crate) async fn run_parts(
    parts: &[Part<'_>],
    space: Option<usize>,
    empty_call: &CallRequest,
    session: &Session<'_>,
) -> Values {
    let source = space.map_or(Source::WholeStep, |bytes| Source::Lane { space: bytes as u32 });
    let batch = Batch { parts, watches: &[], empty_call, session };
    let work = batch.work(source, batch.content());
    batch.run(&work, None).await
}

/// Returns the commands, with a reply in place of each one with keys.
pub(crate) async fn run_lone_multi(
    multi: LoneMulti,
    session: &mut Session<'_>,
) -> Result<Vec<Parsed>, BatchError> {
    let LoneMulti { mut commands, watches, needs_executor, operations, bytes } = multi;
    let empty_call = &session.call_of(Vec::new());
    let words = call::take_words(&mut commands);
    let writes = commands.iter().any(|queued| queued.has_keys() && queued.writes());
    let parts = [Part { commands: &commands, shard: None, writes, is_transaction: true }];
    let batch = Batch { parts: &parts, watches: &watches, empty_call, session };
    let content = if needs_executor { Content::NeedsExecutor } else { batch.content() };
    let work = Work {
        is_one_unit: needs_executor,
        operations,
        bytes,
        ..batch.work(Source::LoneMulti, content)
    };
    let result = batch.run(&work, Some(words)).await;
    if writes && let Err(error) = &result {
        session.note_failed_write(error);
    }
    let mut values = result?.into_iter();
    let with_reply = |queued: Queued| {
        if queued.has_keys() {
            Parsed::Reply(values.next().expect("each command has a reply"))
        } else {
            queued.parsed
        }
    };
    Ok(commands.into_iter().map(with_reply).collect())
}
