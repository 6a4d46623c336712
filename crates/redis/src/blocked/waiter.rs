//! One blocked command: its tries, and the waits between them.

use super::queues::WaiterId;
use super::{Blocked, Interruption};
use crate::Session;
use crate::calls;
use crate::script_cache::CallScripts;
use bytes::Bytes;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Value};
use flotilla_commands::stream::{StreamRead, last_id};
use flotilla_commands::{Awaited, Blocking, CallReply, CallRequest, ErrorKind, Invocation};
use flotilla_executor::call;
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{Instant, Outcome, planted_bug};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

/// A woken client repeats tries that were not applied for this long, as other commands wait for a
/// leader. It then gets the error, because it holds up the clients behind it.
const FAILING_TIME_MAX: Duration = Duration::from_secs(10);
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

/// Call [`Waiter::attempt`] and [`Waiter::turn`] alternately. Dropping it leaves the queues.
pub(crate) struct Waiter<'a> {
    blocked: &'a Blocked,
    node: &'a dyn Gateway,
    id: WaiterId,
    command: Blocking,
    /// The command with all its keys.
    invocation: Invocation,
    /// The call of the last try.
    request: CallRequest,
    since: Instant,
    /// The index of the key that has woken the client. `None` in the first try.
    woken_by: Option<usize>,
    /// The start of the first of the tries that have failed in a row.
    failing_since: Option<Instant>,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(
        blocked: &'a Blocked,
        node: &'a dyn Gateway,
        command: Blocking,
        mut request: CallRequest,
    ) -> Waiter<'a> {
        let invocation = request.commands.pop().expect("the request has the command");
        let group = group_of(command.awaited, &invocation);
        let id = blocked.lock().join(request.caller.client, &command.keys, command.awaited, group);
        let since = node.now();
        Waiter {
            blocked,
            node,
            id,
            command,
            invocation,
            request,
            since,
            woken_by: None,
            failing_since: None,
        }
    }

    /// Tries the command once. Returns `None` if the client must wait. Dropping the future can lose
    /// an element.
    pub(crate) async fn attempt(
        &mut self,
        session: &mut Session<'_>,
    ) -> Result<Option<Value>, Failure> {
        let began = self.node.now();
        // Each try has the user's present rights.
        self.request.caller = session.user.caller();
        let keys = self.blocked.lock().begin_try(self.id, self.woken_by);
        let mut result = self.send(&keys, session).await;
        // An earlier key may have got another type meanwhile, which Redis ignores.
        if let Some(at) = self.woken_by
            && keys.len() > 1
            && self.command.awaited.is_element()
            && let Ok(CallReply::Done(answer)) = &result
            && answer.values.first().and_then(ErrorKind::of) == Some(ErrorKind::WrongType)
        {
            self.blocked.lock().narrow_try(self.id, at);
            result = self.send(&[at], session).await;
        }
        let failure = match result {
            Ok(reply) => {
                self.failing_since = None;
                return Ok(self.handle_reply(reply));
            }
            Err(failure) => failure,
        };
        planted_bug!(self.node, KeyNotReadyAfterFailedTry, {
            self.blocked.lock().note_empty(self.id);
            return Ok(None);
        });
        let give_up_at = *self.failing_since.get_or_insert(began) + FAILING_TIME_MAX;
        let may_repeat = self.woken_by.is_some() && is_transient(&failure);
        if may_repeat && self.node.now() < give_up_at { Ok(None) } else { Err(failure) }
    }

    /// Waits until the client may try again. It is safe to drop the future.
    pub(crate) async fn turn(&mut self) -> Result<(), Interruption> {
        if self.failing_since.is_some() {
            self.node.sleep_until(self.node.now() + FAILURE_PAUSE).await;
        }
        let deadline = self.command.timeout.map(|timeout| self.since + timeout);
        let mut timer = deadline.map(|deadline| self.node.sleep_until(deadline));
        poll_fn(|cx| {
            let is_late = deadline.is_some_and(|deadline| deadline <= self.node.now());
            if is_late || timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(Err(Interruption::Timeout));
            }
            let ready = self.blocked.lock().poll_turn(self.id, cx.waker())?;
            if ready.is_none() && self.failing_since.is_none() {
                return Poll::Pending;
            }
            self.woken_by = ready.or(self.woken_by);
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Sends the command for its keys with these indexes.
    async fn send(&mut self, keys: &[usize], session: &Session<'_>) -> Result<CallReply, Failure> {
        if self.command.awaited == Awaited::Stream {
            self.resolve_last_ids().await?;
        }
        self.request.commands = vec![self.command.narrow(&self.invocation, keys)];
        if self.command.awaited == Awaited::Stream {
            return call(self.node, &self.request).await;
        }
        if let Some(at) = self.woken_by {
            let waited = self.node.now().saturating_since(self.since);
            self.request.waited_ms = Some(waited.as_millis().try_into().unwrap_or(u32::MAX));
            if let Some(length) = self.command.awaited.length_command() {
                let words = vec![length.into(), self.command.keys[at].to_bytes()];
                self.request.commands.push(Invocation::resolve_or_defer(words));
            }
        }
        calls::send(&mut self.request, None, &CallScripts::default(), session).await
    }

    /// In `XREAD`, `$` stands for the last id at the start of the command, not of each try.
    async fn resolve_last_ids(&mut self) -> Result<(), Failure> {
        let ids = self.invocation.words.iter_mut().rev();
        let mut reads = Vec::new();
        for (id, key) in ids.zip(self.command.keys.iter().rev()) {
            if *id == "$" {
                reads.push((id, requests::get(key.clone()).send(self.node, FAILING_TIME_MAX)));
            }
        }
        for (id, read) in reads {
            let last = read.await?.row.and_then(|row| last_id(row.tag, &row.value));
            *id = last.map_or_else(|| "0-0".to_owned(), |last| last.to_string()).into();
        }
        Ok(())
    }

    fn handle_reply(&self, reply: CallReply) -> Option<Value> {
        let mut values = match reply {
            CallReply::Done(answer) if !answer.values.is_empty() => answer.values,
            CallReply::Refused(error) => return Some(error),
            _ => {
                return Some(Value::Error(format!(
                    "{OUTCOME_UNKNOWN} the executor answered another call"
                )));
            }
        };
        if matches!(values[0], Value::Null | Value::NullArray) {
            self.blocked.lock().note_empty(self.id);
            return None;
        }
        if let Some(at) = self.woken_by {
            if let Some(Value::Integer(remaining)) = values.get(1) {
                self.blocked.lock().note_remaining(self.id, at, *remaining as usize);
            } else if self.command.awaited == Awaited::StreamGroup {
                self.blocked.lock().note_served(self.id, at);
            }
        }
        Some(values.swap_remove(0))
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.blocked.lock().leave(self.id);
    }
}

/// The consumer group of a command. It is a copy, because a queue outlives the command.
fn group_of(awaited: Awaited, Invocation { command, words }: &Invocation) -> Option<Bytes> {
    if awaited != Awaited::StreamGroup {
        return None;
    }
    StreamRead::parse(command.name, &words[1..]).ok()?.group().map(Bytes::copy_from_slice)
}

fn is_transient(failure: &Failure) -> bool {
    use FailureReason::{Damaged, DatabaseFull, DiskFull, Forbidden, TooLarge};
    failure.outcome == Outcome::NotApplied
        && !matches!(failure.reason, Damaged | DatabaseFull | DiskFull | Forbidden | TooLarge)
}
