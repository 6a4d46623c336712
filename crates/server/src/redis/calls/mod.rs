//! Passes commands to an executor as one call, with the scripts and the receipt that it needs.

mod pipeline;

pub(super) use pipeline::run_pipeline;

use super::RedisServer;
use super::requests::{CROWDED_REPLY_BYTES_MAX, may_succeed_alone, unexpected};
use super::script_cache::CallScripts;
use super::session::Session;
use crate::runtime::executor::executor_options;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{
    CallReply, CallRequest, ConnectionCall, ErrorKind, Note, Parsed, reply_bytes,
};
use flotilla_executor::{call, call_with_receipt, read};
use flotilla_gateway::Gateway;
use flotilla_protocol::request::Failure;
use flotilla_types::{Feature, Space};

/// How a client has sent the commands of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Pipeline,
    Multi,
}

/// The reason why a call has no replies.
#[derive(Clone)]
pub(super) enum CallError {
    WatchFailed,
    /// Nothing was applied.
    Refused(Value),
    Failed(Failure),
    /// It has had no effect. Other replies of its pipeline must be read first.
    Postponed,
    /// The executor's reply does not belong to the call.
    Unexpected,
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> CallError {
        CallError::Failed(failure)
    }
}

impl CallError {
    pub(super) fn reply(self, server: &RedisServer) -> Value {
        match self {
            CallError::WatchFailed => Value::NullArray,
            CallError::Refused(error) => error,
            CallError::Failed(failure) => server.failure_reply(failure),
            CallError::Postponed => server.failure_reply(Failure::too_many_unread()),
            CallError::Unexpected => unexpected(),
        }
    }

    fn lacks_space(&self) -> bool {
        matches!(self, CallError::Failed(failure) if failure.lacks_space())
    }

    /// Whether nothing was applied, and the commands may succeed one by one.
    fn may_succeed_alone(&self) -> bool {
        match self {
            // An executor that ran out of time would need as long again for each command.
            CallError::Refused(error @ Value::Error(_)) => {
                ErrorKind::of(error) != Some(ErrorKind::TryAgain)
            }
            CallError::Failed(failure) => may_succeed_alone(failure),
            _ => false,
        }
    }
}

impl RedisServer {
    /// Whether the cluster's format level allows calls and databases other than 0.
    pub(super) fn has_calls(&self) -> bool {
        self.node.allows(Feature::Calls)
    }

    pub(super) fn databases(&self) -> impl Iterator<Item = Space> {
        Space::databases().filter(|space| space.is_default() || self.has_calls())
    }

    pub(super) fn check_format_level(&self, call: &Parsed) -> Result<(), Value> {
        let is_new = match call {
            Parsed::NeedsExecutor | Parsed::ScriptCache(_) | Parsed::PubSub(_) => true,
            Parsed::Connection(ConnectionCall::Select(database)) => !database.is_default(),
            _ => false,
        };
        if is_new && !self.has_calls() {
            return Err(Value::error(Feature::Calls.refusal("this command")));
        }
        Ok(())
    }

    pub(super) fn random_id(&self) -> u128 {
        let mut rng = self.rng.borrow_mut();
        (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64())
    }
}

/// Returns one reply for each command. After an error, `request` still has its commands.
pub(super) async fn run(
    request: &mut CallRequest,
    origin: Origin,
    session: &Session<'_>,
) -> Result<Vec<Value>, CallError> {
    let server = session.server;
    let _permit = server.admit(request.words().map(Bytes::len).sum())?;
    let mut scripts = CallScripts::resolve(&request.commands, server).await?;
    scripts.take_unknown(&mut request.commands);
    let result = send_with_scripts(request, origin, &scripts, session).await;
    scripts.put_unknown_back(&mut request.commands);
    Ok(scripts.finish(result?, &request.caller.rights, server).await)
}

async fn send_with_scripts(
    request: &mut CallRequest,
    origin: Origin,
    scripts: &CallScripts,
    session: &Session<'_>,
) -> Result<Vec<Value>, CallError> {
    if request.commands.is_empty() && request.watched.is_empty() {
        return Ok(Vec::new());
    }
    let mut reply = send(request, origin, session.server).await?;
    if let CallReply::NeedsScript(_) = reply {
        request.scripts = scripts.texts();
        reply = send(request, origin, session.server).await?;
    }
    match reply {
        CallReply::Done(answer) if answer.values.len() == request.commands.len() => {
            log_notes(answer.notes, session);
            Ok(answer.values)
        }
        CallReply::WatchFailed => Err(CallError::WatchFailed),
        CallReply::Refused(error) => Err(CallError::Refused(error)),
        CallReply::Done(_) | CallReply::NeedsScript(_) => Err(CallError::Unexpected),
    }
}

async fn send(
    request: &mut CallRequest,
    origin: Origin,
    server: &RedisServer,
) -> Result<CallReply, Failure> {
    let node = &server.node;
    if !request.is_read_only() {
        // A receipt costs a second row, which is too much for every push or script.
        if origin == Origin::Multi || request.takes_items() {
            return call_with_receipt(node, request, server.random_id()).await;
        }
        return call(node, request).await;
    }
    let options = &server.options;
    let limits = executor_options(&options.memory, options.value_bytes_max, 0).limits;
    let seed = server.rng.borrow_mut().next_u64();
    let reply = read(node, &node.cached_local_store(), &limits, request, seed).await?;
    if server.unread.is_crowded()
        && let CallReply::Done(answer) = &reply
        && answer.values.iter().map(reply_bytes).sum::<usize>() > CROWDED_REPLY_BYTES_MAX
    {
        return Err(Failure::too_many_unread());
    }
    Ok(reply)
}

/// The text of a script is escaped, so that it cannot forge a line of the log.
fn log_notes(notes: Vec<Note>, session: &Session<'_>) {
    let user = session.access.name();
    for note in notes {
        match note {
            Note::Denied(command) => session.access.audit(&command, 403),
            Note::Log { level: 0 | 1, text } => tracing::debug!(user, ?text, "a script logs"),
            Note::Log { level: 2, text } => tracing::info!(user, ?text, "a script logs"),
            Note::Log { text, .. } => tracing::warn!(user, ?text, "a script logs"),
        }
    }
}
