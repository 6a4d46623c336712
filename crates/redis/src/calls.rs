//! Passes commands to an executor as one call, with the scripts and the receipt that it needs.

use crate::error::BatchError;
use crate::requests::CROWDED_REPLY_BYTES_MAX;
use crate::script_cache::CallScripts;
use crate::{Service, Session};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallReply, CallRequest, Note, reply_bytes};
use flotilla_executor::{call, call_with_receipt, read};
use flotilla_protocol::request::Failure;
use flotilla_types::Outcome;

/// How a client has sent the commands of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Pipeline,
    Multi,
}

/// Returns one reply for each command. After an error, `request` still has its commands.
pub(crate) async fn run(
    request: &mut CallRequest,
    origin: Origin,
    session: &Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    let service = session.service;
    let _permit = service.admit(request.words().map(Bytes::len).sum())?;
    let mut scripts = CallScripts::resolve(&request.commands, service).await?;
    scripts.take_unknown(&mut request.commands);
    let result = send_with_scripts(request, origin, &scripts, session).await;
    scripts.put_unknown_back(&mut request.commands);
    Ok(scripts.finish(result?, &request.caller.rights, service).await)
}

async fn send_with_scripts(
    request: &mut CallRequest,
    origin: Origin,
    scripts: &CallScripts,
    session: &Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    if request.commands.is_empty() && request.watched.is_empty() {
        return Ok(Vec::new());
    }
    let mut reply = send(request, origin, session.service).await?;
    if let CallReply::NeedsScript(_) = reply {
        request.scripts = scripts.texts();
        reply = send(request, origin, session.service).await?;
    }
    match reply {
        CallReply::Done(answer) if answer.values.len() == request.commands.len() => {
            log_notes(answer.notes, session);
            Ok(answer.values)
        }
        CallReply::WatchFailed => Err(BatchError::WatchFailed),
        CallReply::Refused(error) => Err(BatchError::Refused(error)),
        CallReply::Done(_) | CallReply::NeedsScript(_) => {
            Err(Failure::wrong_reply(Outcome::Unknown).into())
        }
    }
}

async fn send(
    request: &mut CallRequest,
    origin: Origin,
    service: &Service,
) -> Result<CallReply, Failure> {
    let node = &*service.node;
    if !request.is_read_only() {
        // A receipt costs a second row, which is too much for every push or script.
        if origin == Origin::Multi || request.takes_items() {
            return call_with_receipt(node, request, service.random_id()).await;
        }
        return call(node, request).await;
    }
    let limits = &service.settings().call_limits;
    let seed = service.rng.borrow_mut().next_u64();
    let reply = read(node, &*node.cached_store(), limits, request, seed).await?;
    if service.unread().is_crowded()
        && let CallReply::Done(answer) = &reply
        && answer.values.iter().map(reply_bytes).sum::<usize>() > CROWDED_REPLY_BYTES_MAX
    {
        return Err(Failure::too_many_unread());
    }
    Ok(reply)
}

/// The text of a script is escaped, so that it cannot forge a line of the log.
fn log_notes(notes: Vec<Note>, session: &Session<'_>) {
    let user = session.user.name();
    for note in notes {
        match note {
            Note::Denied(command) => session.user.audit(&command, 403),
            Note::Log { level: 0 | 1, text } => tracing::debug!(user, ?text, "a script logs"),
            Note::Log { level: 2, text } => tracing::info!(user, ?text, "a script logs"),
            Note::Log { text, .. } => tracing::warn!(user, ?text, "a script logs"),
        }
    }
}
