//! Runs pipelined commands as calls.
//!
//! Applications store a job and then push its id, without `MULTI`. So the commands form one call.
//! Only reads, and repetitions of one command, are divided by shard and run in parallel.
//! If a call is refused, its commands run one by one.

use super::{CallError, Origin, run};
use crate::redis::requests::{MEMORY_WAIT_MAX, unexpected};
use crate::redis::session::Session;
use crate::redis::transport::{Transport, TransportError};
use flotilla_api::redis::Value;
use flotilla_commands::{CallRequest, Flags, Invocation, reply_bytes};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_types::Slot;
use futures_util::future::join_all;
use std::cell::Cell;
use std::collections::BTreeMap;
use tokio::sync::Semaphore;

/// Calls of one pipeline that may be producing large replies. Each has its own limit.
const RETURNING_CALLS_MAX: usize = 8;

/// Appends the replies, and returns their size.
pub(in crate::redis) async fn run_pipeline(
    commands: Vec<Invocation>,
    session: &mut Session<'_>,
    transport: &mut Transport<'_>,
) -> Result<usize, TransportError> {
    let division = divide(&commands, &session.server.node.slots());
    if let Some(calls) = division {
        return Box::pin(run_divided(commands, calls, session, transport)).await;
    }
    let places = std::iter::repeat(0).zip(0..commands.len());
    let mut requests = [session.call_of(commands)];
    let mut results = [run(&mut requests[0], Origin::Pipeline, session).await];
    append_replies(places, &requests, &mut results, session, transport).await
}

/// `calls` is the result of [`divide`].
async fn run_divided(
    commands: Vec<Invocation>,
    calls: Vec<usize>,
    session: &mut Session<'_>,
    transport: &mut Transport<'_>,
) -> Result<usize, TransportError> {
    let mut requests: Vec<CallRequest> = Vec::new();
    let mut places = Vec::with_capacity(commands.len());
    for (invocation, call) in commands.into_iter().zip(calls) {
        if call == requests.len() {
            requests.push(session.call_of(Vec::new()));
        }
        places.push((call, requests[call].commands.len()));
        requests[call].commands.push(invocation);
    }
    let mut results = run_in_parallel(&mut requests, session).await;
    append_replies(places, &requests, &mut results, session, transport).await
}

/// `places` has the call of each command, and its position in that call.
async fn append_replies(
    places: impl IntoIterator<Item = (usize, usize)>,
    requests: &[CallRequest],
    results: &mut [Result<Vec<Value>, CallError>],
    session: &mut Session<'_>,
    transport: &mut Transport<'_>,
) -> Result<usize, TransportError> {
    let server = session.server;
    let mut bytes = 0;
    // Later commands have already run, so they get their replies even if the transport fails.
    let mut room = Ok(());
    for (call, at) in places {
        let request = &requests[call];
        if room.is_ok() && results[call].as_ref().is_err_and(|error| runs_again(error, request)) {
            // If this fails, the command does not run: a pop would lose its element.
            room = transport.make_room().await;
        }
        let value = match &mut results[call] {
            Ok(values) => std::mem::replace(&mut values[at], Value::Null),
            Err(error) if room.is_ok() && runs_again(error, request) => {
                let alone = session.call_of(vec![request.commands[at].clone()]);
                match Box::pin(run_alone(alone, session)).await {
                    Ok(mut values) => values.pop().unwrap_or_else(unexpected),
                    Err(error) => error.reply(server),
                }
            }
            Err(error) => error.clone().reply(server),
        };
        bytes += reply_bytes(&value);
        transport.replies.push(value, session.protocol);
    }
    room.map(|()| bytes)
}

/// The replies wait for each other. Once they are large, no further call starts.
async fn run_in_parallel(
    requests: &mut [CallRequest],
    session: &Session<'_>,
) -> Vec<Result<Vec<Value>, CallError>> {
    let first = &requests[0];
    let returns_data = first.is_read_only() || first.takes_items();
    let turns = &Semaphore::new(if returns_data { RETURNING_CALLS_MAX } else { requests.len() });
    let held_bytes = &Cell::new(0);
    let calls = requests.iter_mut().map(|request| async move {
        let _turn = turns.acquire().await;
        if held_bytes.get() > session.server.reply_share() {
            return Err(CallError::Postponed);
        }
        let values = run(request, Origin::Pipeline, session).await?;
        held_bytes.set(held_bytes.get() + values.iter().map(reply_bytes).sum::<usize>());
        // An earlier read may have to wait for this memory.
        if held_bytes.get() > session.server.reply_share() && request.is_read_only() {
            return Err(CallError::Postponed);
        }
        Ok(values)
    });
    join_all(calls).await
}

/// A read waits until there is memory for its reply, like a get.
async fn run_alone(
    mut request: CallRequest,
    session: &Session<'_>,
) -> Result<Vec<Value>, CallError> {
    match run(&mut request, Origin::Pipeline, session).await {
        Err(error) if error.lacks_space() && request.is_read_only() => {}
        result => return result,
    }
    let read = async || match run(&mut request.clone(), Origin::Pipeline, session).await {
        Err(CallError::Failed(failure)) => Err(failure),
        result => Ok(result),
    };
    session.server.options.unread.retry(&session.server.node, MEMORY_WAIT_MAX, read).await?
}

fn runs_again(error: &CallError, request: &CallRequest) -> bool {
    matches!(error, CallError::Postponed)
        || (request.commands.len() > 1 && error.may_succeed_alone())
        || (error.lacks_space() && request.is_read_only())
}

/// The call of each command, numbered in the order of first use. `None`: they form one call.
fn divide(commands: &[Invocation], slots: &SlotMap) -> Option<Vec<usize>> {
    let [first, _, ..] = commands else { return None };
    let first = first.command;
    let mut of_shard = BTreeMap::new();
    let mut calls = Vec::with_capacity(commands.len());
    for Invocation { command, words } in commands {
        let is_independent = if command.has(Flags::RUNS_SCRIPT) {
            // It may publish, or use keys that it does not declare.
            false
        } else if first.is_read_only() {
            command.is_read_only()
        } else {
            // Messages keep their order, and the patterns of `SORT` name further keys.
            *command == first && !command.has(Flags::PUBSUB | Flags::KEY_PATTERNS)
        };
        let mut shards = command.keys(words).map(|key| slots.find(Slot::of(key)).0);
        let shard = shards.next()?;
        if !is_independent || shards.any(|other| other != shard) {
            return None;
        }
        let next = of_shard.len();
        calls.push(*of_shard.entry(shard).or_insert(next));
    }
    (of_shard.len() > 1).then_some(calls)
}
