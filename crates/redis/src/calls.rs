//! Passes commands to an executor as one call, with the scripts and the space that it needs.

use crate::error::BatchError;
use crate::hot_keys::RunningWrite;
use crate::requests::{CROWDED_REPLY_BYTES_MAX, MEMORY_WAIT_MAX};
use crate::script_cache::CallScripts;
use crate::{Service, Session, functions};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallReply, CallRequest, Note, reply_bytes};
use flotilla_executor::{call_for, call_with_receipt, read};
use flotilla_gateway::{LARGE_CALL_BYTES, Retry};
use flotilla_protocol::call::Recipient;
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_types::{Feature, Outcome};
use std::time::Duration;

/// Operators filter the lines of scripts by this name.
const LOG_TARGET: &str = "flotilla_server::redis::calls";
/// Each command adds this to the space for a reply that needs no reservation.
const SHORT_REPLY_BYTES: usize = 128;

/// How often a call is sent again while its executor has no memory for it.
const FULL_EXECUTOR_PAUSE: Duration = Duration::from_millis(25);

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
    if functions::can_resolve(request) {
        request.functions = Box::pin(functions::resolve(request, service)).await?;
    }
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
    let mut reply = send(request, origin, session).await?;
    if let CallReply::NeedsScript(_) = reply {
        request.scripts = scripts.texts();
        reply = send(request, origin, session).await?;
    }
    match reply {
        CallReply::Done(answer) if answer.values.len() == request.commands.len() => {
            log_notes(answer.notes, session);
            session.returned_jobs.note_call(request, &answer.values);
            Ok(answer.values)
        }
        CallReply::WatchFailed => Err(BatchError::WatchFailed),
        CallReply::Refused(error) => Err(BatchError::Refused(error)),
        CallReply::Done(_) | CallReply::NeedsScript(_) | CallReply::NeedsSpace(_) => {
            Err(Failure::wrong_reply(Outcome::Unknown).into())
        }
    }
}

async fn send(
    request: &mut CallRequest,
    origin: Origin,
    session: &Session<'_>,
) -> Result<CallReply, Failure> {
    if !request.is_read_only() {
        let result = send_by_hot_key(request, origin, session).await;
        if matches!(
            result,
            Err(Failure {
                reason: FailureReason::DatabaseFull | FailureReason::DiskFull,
                outcome: Outcome::NotApplied,
                ..
            })
        ) && session.service.node.allows(Feature::DatabaseSettings)
            && session.returned_jobs.is_return(request)
        {
            request.returns_job = true;
            return Box::pin(send_write(request, origin, session)).await;
        }
        return result;
    }
    let service = session.service;
    let node = &*service.node;
    let limits = &service.settings().call_limits;
    let seed = service.rng.borrow_mut().next_u64();
    let attempt = async || read(node, &*node.cached_store(), limits, request, seed).await;
    let reply = retry_for_executor(service).run(node, attempt).await?;
    if service.unread().is_crowded()
        && let CallReply::Done(answer) = &reply
        && answer.values.iter().map(reply_bytes).sum::<usize>() > CROWDED_REPLY_BYTES_MAX
    {
        return Err(Failure::too_many_unread());
    }
    Ok(reply)
}

async fn send_by_hot_key(
    request: &mut CallRequest,
    origin: Origin,
    session: &Session<'_>,
) -> Result<CallReply, Failure> {
    let running = session.service.begin_write(|| request.keys());
    request.route = running.as_ref().and_then(|write| write.route().cloned());
    let result = send_write(request, origin, session).await;
    let route = request.route.take();
    match &result {
        Ok(_) => running.iter().for_each(RunningWrite::note_success),
        Err(failure) if failure.outcome == Outcome::NotApplied => {
            // A call must not fail for a key that it does not need, or for a slow node that has its
            // verdict by now (decision 95).
            let has_foreign_route =
                route.is_some_and(|route| request.keys().all(|key| key != route));
            if has_foreign_route || failure.reason == FailureReason::Locked {
                return Box::pin(send_write(request, origin, session)).await;
            }
        }
        Err(_) => {}
    }
    result
}

/// Sends a call that may write.
pub(crate) async fn send_write(
    request: &mut CallRequest,
    origin: Origin,
    session: &Session<'_>,
) -> Result<CallReply, Failure> {
    let Session { service, presence, .. } = session;
    if presence.is_cut_short() {
        return Err(Failure::client_left());
    }
    let node = &*service.node;
    let recipient = presence.recipient_of(request);

    let attempt = async || {
        if node.allows(Feature::Sessions) {
            send_in_session(request, recipient.clone(), session).await
        } else if origin == Origin::Multi || request.takes_items() {
            // A receipt costs a second row, which is too much for every push or script.
            Box::pin(call_with_receipt(recipient.as_ref(), node, request, service.random_id()))
                .await
        } else {
            call_for(recipient.clone(), node, request).await
        }
    };
    let result = retry_for_executor(service).run(node, attempt).await;
    if is_abandoned(&result) {
        presence.cut_short();
    }
    result
}

/// A call waits on its client's node, where it is counted already.
fn retry_for_executor(service: &Service) -> Retry<Failure> {
    Retry {
        is_temporary: |failure| {
            failure.outcome == Outcome::NotApplied && failure.cause() == Some(Cause::FullExecutor)
        },
        pause: FULL_EXECUTOR_PAUSE,
        until: service.node.now() + MEMORY_WAIT_MAX,
    }
}

fn is_abandoned(result: &Result<CallReply, Failure>) -> bool {
    result.as_ref().is_err_and(|failure| failure.cause() == Some(Cause::ClientLeft))
}

/// Only its run shows whether a script takes items. So the script of a client that has left still
/// runs, unless it would pop, or both remove and return data.
async fn send_in_session(
    request: &mut CallRequest,
    recipient: Option<Recipient>,
    session: &Session<'_>,
) -> Result<CallReply, Failure> {
    let may_be_harmless = recipient.is_some() && !request.takes_items();
    if !may_be_harmless || !session.presence.has_left() {
        let result = send_with_space(request, recipient, session.service).await;
        if !may_be_harmless || !is_abandoned(&result) {
            return result;
        }
    }
    request.reply_space = Some(CallRequest::NO_READER);
    match call_for(None, &*session.service.node, request).await? {
        CallReply::NeedsSpace(_) => Err(Failure::client_left()),
        reply => Ok(reply),
    }
}

/// A reply cannot be refused once its call has written. So the executor refuses the call instead,
/// until this node has reserved space for the reply.
async fn send_with_space(
    request: &mut CallRequest,
    recipient: Option<Recipient>,
    service: &Service,
) -> Result<CallReply, Failure> {
    // A blocked command may have begun at format level 2.
    request.receipt = None;
    let mut space = LARGE_CALL_BYTES + request.commands.len() * SHORT_REPLY_BYTES;
    let mut promise = None;
    // The space grows by a quarter each time, up to the executor's limit for replies.
    loop {
        request.reply_space = Some(u32::try_from(space).unwrap_or(u32::MAX));
        let reply = call_for(recipient.clone(), &*service.node, request).await?;
        drop(promise);
        let CallReply::NeedsSpace(bytes) = reply else { return Ok(reply) };
        space = bytes as usize / 4 * 5;
        let reserve = async || service.settings().unread.promise(space);
        promise = Some(Box::pin(service.retry_for_space(reserve)).await?);
    }
}

/// The text of a script is escaped, so that it cannot forge a line of the log.
fn log_notes(notes: Vec<Note>, session: &Session<'_>) {
    let user = session.user.name();
    for note in notes {
        match note {
            Note::Denied(command) => session.user.audit(&command, 403),
            Note::Log { level: 0 | 1, text } => {
                tracing::debug!(target: LOG_TARGET, user, ?text, "a script logs")
            }
            Note::Log { level: 2, text } => {
                tracing::info!(target: LOG_TARGET, user, ?text, "a script logs")
            }
            Note::Log { text, .. } => {
                tracing::warn!(target: LOG_TARGET, user, ?text, "a script logs")
            }
        }
    }
}
