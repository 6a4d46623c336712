//! Serves a connection while its command is blocked. [`crate::Blocked`] decides when the command is
//! tried.

use crate::{Session, Transport, TransportError};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Blocking, Invocation, Parsed};
use flotilla_protocol::request::{Cause, Failure, FailureReason};
use flotilla_types::{Counter, PoolId, planted_bug};
use std::pin::pin;
use std::rc::Rc;

/// The memory of a key's queue and watch.
const KEY_BYTES: usize = 1 << 10;

/// Counts a blocked client, also if its task is aborted.
struct Counted<'a>(&'a Counter);

impl Counted<'_> {
    fn new(gauge: &Counter) -> Counted<'_> {
        gauge.increment();
        Counted(gauge)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Appends the reply. If the client disconnects or is dismissed, its later commands do not run.
pub(crate) async fn run(
    command: Blocking,
    invocation: Invocation,
    session: &mut Session<'_>,
    transport: &mut dyn Transport,
) -> Result<(), TransportError> {
    let row = invocation.command;
    match wait(command, invocation, session, transport).await? {
        Some(reply) => {
            session.note_reply(row, &reply);
            transport.replies().push(reply, session.protocol);
        }
        None => session.has_ended = true,
    }
    Ok(())
}

async fn wait(
    command: Blocking,
    invocation: Invocation,
    session: &mut Session<'_>,
    transport: &mut dyn Transport,
) -> Result<Option<Value>, TransportError> {
    let service = session.service;
    if command.keys.len() > Blocking::KEYS_MAX {
        let error = format!("a command may block on at most {} keys", Blocking::KEYS_MAX);
        return Ok(Some(Value::error(error)));
    }
    let words = &invocation.words;
    let word_bytes = size_of_val(&words[..]) + words.iter().map(Bytes::len).sum::<usize>();
    let bytes = command.keys.len() * KEY_BYTES + word_bytes;
    let Some(_space) = service.settings().pools[PoolId::Blocked].reserve(bytes) else {
        let detail = "blocked clients wait for too many keys: use fewer, or raise --memory-bytes";
        let failure = Failure::not_applied(FailureReason::Overloaded, detail);
        return Ok(Some(service.failure_reply(failure)));
    };
    let is_pop = command.awaited.is_element();
    let Invocation { command: row, words } = invocation.clone();
    let mut waiter =
        service.shared.blocked().join(&*service.node, command, session.call_of(vec![invocation]));
    let mut counted = None;
    let presence = Rc::clone(&session.presence);
    loop {
        if transport.is_dismissed() {
            return Ok(None);
        }
        if session.user.rights().is_none()
            && let Err(error) = session.user.check_login(row.name)
        {
            return Ok(Some(error));
        }
        // The rights may have changed during the wait.
        let parsed = Parsed::NeedsExecutor;
        let node = &*service.node;
        if let Err(error) =
            session.user.check_rights(row.name, row, &words, &parsed, session.database, node)
        {
            return Ok(Some(error));
        }
        // Invalidations leave while it waits, so each try tracks the keys again.
        if session.tracking.is_on() {
            session.tracking.begin_command(row, &words, &mut *session.user);
        }
        let began = service.node.now();
        let result = presence.poll_during(pin!(waiter.attempt(session)), transport).await;
        let time = service.node.now() - began;
        service.stats.durations.record(time);
        presence.note_run(time, transport).await;
        match result {
            Ok(None) => {}
            Ok(Some(reply)) => {
                if is_pop
                    && !matches!(reply, Value::Error(_))
                    && presence.has_closed(transport).await
                {
                    service.stats.undelivered_pops.increment();
                }
                return Ok(Some(reply));
            }
            Err(failure) if failure.cause() == Some(Cause::ClientLeft) => return Ok(None),
            Err(failure) => return Ok(Some(service.failure_reply(failure))),
        }
        counted.get_or_insert_with(|| Counted::new(&service.stats.blocked));
        let turn = transport.wait_for(pin!(waiter.turn()), session).await?;
        match turn {
            Some(Ok(())) => {}
            Some(Err(interruption)) => return Ok(Some(interruption.reply())),
            None => {
                planted_bug!(
                    service.node,
                    DisconnectIgnored,
                    if waiter.turn().await.is_ok() {
                        continue;
                    }
                );
                return Ok(None);
            }
        }
    }
}
