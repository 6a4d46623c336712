//! Passes commands to an executor as one call, with the scripts and the space that it needs.

mod attempts;

use crate::Session;
use crate::error::BatchError;
use crate::script_cache::CallScripts;
use attempts::{Attempts, Remedy};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallReply, CallRequest, Note, reply_bytes};
use flotilla_executor::{call_within, read, timeout_of};
use flotilla_gateway::{LARGE_CALL_BYTES, on_behalf_of};
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Cause, Failure};
use flotilla_types::Outcome;
use std::time::Duration;

/// Each command adds this to the space for a reply that needs no reservation.
const SHORT_REPLY_BYTES: usize = 128;

/// Returns one reply for each command. After an error, `request` still has its commands. With
/// `space_max`, it fails for lack of space instead of waiting, or of taking more than that.
pub(crate) async fn run(
    request: &mut CallRequest,
    space_max: Option<usize>,
    session: &Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    let service = session.service;
    let _permit = service.admit(request.words().map(Bytes::len).sum())?;
    let mut scripts = CallScripts::resolve(&request.commands, service).await?;
    scripts.take_unknown(request);
    let result = send_with_scripts(request, space_max, &scripts, session).await;
    scripts.put_unknown_back(request);
    Ok(scripts.finish(result?, &request.caller.rights, service).await)
}

async fn send_with_scripts(
    request: &mut CallRequest,
    space_max: Option<usize>,
    scripts: &CallScripts,
    session: &Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    if request.commands.is_empty() && request.watched.is_empty() {
        return Ok(Vec::new());
    }
    let reply = match send(request, space_max, scripts, session).await {
        Err(failure) if ends_only_pop(&failure, space_max, session) => {
            return Err(BatchError::Postponed);
        }
        result => result?,
    };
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

/// Sends a call until it has run, or [`Attempts`] knows no further remedy.
pub(crate) async fn send(
    request: &mut CallRequest,
    space_max: Option<usize>,
    scripts: &CallScripts,
    session: &Session<'_>,
) -> Result<CallReply, Failure> {
    let Session { service, presence, .. } = session;
    let node = &*service.node;
    let is_read = request.is_read_only();
    if !is_read {
        service.choose_home(request);
    }
    let is_return = !is_read && session.returned_jobs.is_return(request);
    // The worker forgets the job when it gives up, so this call must not end with it.
    let (recipient, mut attempts) = if is_return {
        (None, Attempts::of_returned_job(node.now()))
    } else {
        (presence.recipient_of(request), Attempts::new(timeout_of(node, request), node.now()))
    };
    let mut space = LARGE_CALL_BYTES + request.commands.len() * SHORT_REPLY_BYTES;
    let mut promise = None;
    let result = loop {
        let result = if is_read {
            request.reply_space = space_max.map(|bytes| bytes as u32);
            match send_read(request, session).await {
                Err(failure) if failure.lacks_space() && space_max.is_none() => {
                    Box::pin(service.retry_for_space(async || send_read(request, session).await))
                        .await
                }
                result => result,
            }
        } else {
            let timeout = attempts.timeout_at(node.now());
            send_write(request, recipient.clone(), space, timeout, session).await
        };
        if let Ok(CallReply::NeedsSpace(bytes)) = result
            && space_max.is_some_and(|max| bytes as usize > max)
        {
            break Err(Failure::too_many_unread());
        }
        match attempts.remedy(&result, request, node.now()) {
            None if matches!(result, Ok(CallReply::NeedsScript(_) | CallReply::NeedsSpace(_))) => {
                break Err(Failure::interrupted());
            }
            None => break result,
            Some(Remedy::AddScripts) => request.scripts = scripts.texts(),
            Some(Remedy::ReturnJob) => (request.returns_job, request.route) = (true, None),
            Some(Remedy::DropRoute) => {
                if let Err(failure) = &result {
                    service.note_refusal_of_route(request, failure);
                    request.was_held_up |= failure.cause() == Some(Cause::Interrupted);
                }
                let overdue = attempts.overdue_at(node.now()).as_millis();
                request.hints.overdue_ms = overdue.try_into().unwrap_or(u16::MAX);
                request.route = None;
            }
            Some(Remedy::Pause(time)) => {
                // Newer calls pass it meanwhile, so it must end if its client gives up.
                request.was_held_up = true;
                node.sleep(time).await
            }
            Some(Remedy::Reserve(bytes)) => {
                space = bytes;
                drop(promise);
                let reserve = async || service.settings().unread.promise(bytes);
                let reserved = if space_max.is_some() {
                    reserve().await
                } else {
                    Box::pin(service.retry_for_space(reserve)).await
                };
                match reserved {
                    Ok(permit) => promise = Some(permit),
                    Err(failure) => break Err(failure),
                }
            }
        }
    };
    if let Ok(CallReply::Done(answer)) = &result {
        service.learn_home(request, &answer.notes);
    }
    // A blocked command uses its request again.
    (request.route, request.hints, request.was_held_up) = Default::default();
    if let Err(failure) = &result
        && failure.cause() == Some(Cause::ClientLeft)
        && !ends_only_pop(failure, space_max, session)
    {
        presence.cut_short();
    }
    result
}

/// Whether the writes before a pop can run again without it. Only the lane of a pipeline, which
/// has a `space_max`, can divide its call.
fn ends_only_pop(failure: &Failure, space_max: Option<usize>, session: &Session<'_>) -> bool {
    failure.cause() == Some(Cause::ClientLeft)
        && failure.outcome == Outcome::NotApplied
        && space_max.is_some()
        && session.presence.has_lost_only_reader()
}

async fn send_read(request: &CallRequest, session: &Session<'_>) -> Result<CallReply, Failure> {
    let service = session.service;
    let node = &*service.node;
    let limits = &service.settings().call_limits;
    let seed = service.rng.borrow_mut().next_u64();
    let reply = read(node, &*node.cached_store(), limits, request, seed).await?;
    if let CallReply::Done(answer) = &reply
        && !service.has_room_for_reply(|| answer.values.iter().map(reply_bytes).sum())
    {
        return Err(Failure::too_many_unread());
    }
    Ok(reply)
}

/// A reply cannot be refused once its call has written. So the executor refuses the call instead,
/// if the reply needs more than `space` bytes.
async fn send_write(
    request: &mut CallRequest,
    recipient: Option<Recipient>,
    space: usize,
    timeout: Duration,
    session: &Session<'_>,
) -> Result<CallReply, Failure> {
    let node = &*session.service.node;
    let has_reader = !(session.presence.has_lost_reader() && request.may_take_items());
    let space = u32::try_from(space).unwrap_or(u32::MAX);
    request.reply_space = Some(if has_reader { space } else { CallRequest::NO_READER });
    match on_behalf_of(node, recipient, || call_within(timeout, node, request)).await? {
        // This is how an executor refuses to take items for a client that has left.
        CallReply::NeedsSpace(_) if !has_reader => Err(Failure::client_left()),
        reply => Ok(reply),
    }
}

/// The text of a script is escaped, so that it cannot forge a line of the log.
fn log_notes(notes: Vec<Note>, session: &Session<'_>) {
    let user = session.user.name();
    for note in notes {
        match note {
            Note::Home { .. } => {}
            Note::Denied(command) => session.user.audit(&command, 403),
            Note::Log { level: 0 | 1, text } => {
                tracing::debug!(user, ?text, "a script logs")
            }
            Note::Log { level: 2, text } => {
                tracing::info!(user, ?text, "a script logs")
            }
            Note::Log { text, .. } => {
                tracing::warn!(user, ?text, "a script logs")
            }
        }
    }
}
