//! Client-side caching on one connection (decision 75).
//!
//! A key is tracked before it is read, and invalidations leave only between commands. So each one
//! follows the replies that it concerns, also if another connection gets it.

mod commands;

use crate::commit::Queued;
use crate::subscribers::{Inbox, Invalidation, RedirectTarget, Tracker};
use crate::{Closed, Replies, Service, Session, User};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{Command, Flags, Parsed, TrackingCommand, TrackingMode, TrackingOptions};
use flotilla_gateway::requests;
use flotilla_protocol::call::{Question, Topic};
use flotilla_types::{DatabaseSet, KEY_BYTES_MAX, KeyAccess, Space};
use std::sync::Weak;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Subscribers get invalidations on this channel, in RESP2.
pub(crate) const CHANNEL: &str = "__redis__:invalidate";
/// A node that does not answer in time invalidates the keys one by one.
const FLUSH_NOTICE_TIME: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct Tracking {
    on: Option<Box<Enabled>>,
    /// `None` until the connection could get invalidations, or tells its id.
    target: Option<RedirectTarget>,
}

struct Enabled {
    tracker: Tracker,
    options: TrackingOptions,
    redirect: Option<Weak<Inbox>>,
    is_redirect_broken: bool,
    /// `CLIENT CACHING` has reversed the default of the mode, for the next command or transaction.
    is_reversed: bool,
}

/// For `CLIENT LIST`.
#[derive(Clone, Copy)]
pub struct TrackingStatus {
    pub redirect: Option<u64>,
    pub is_redirect_broken: bool,
    pub is_broadcast: bool,
}

impl Tracking {
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.on.is_some()
    }

    pub(crate) fn turn_off(&mut self) {
        self.on = None;
    }

    #[inline]
    pub(crate) fn skips_own_writes(&self) -> bool {
        self.on.as_ref().is_some_and(|on| on.options.skips_own_writes)
    }

    pub(crate) fn status(&self) -> Option<TrackingStatus> {
        self.on.as_ref().map(|on| TrackingStatus {
            redirect: on.options.redirect,
            is_redirect_broken: on.is_redirect_broken,
            is_broadcast: on.options.mode == TrackingMode::Broadcast,
        })
    }

    /// Call this before each run of a command.
    pub(crate) fn begin_command(&self, command: &Command, words: &[Bytes], user: &mut dyn User) {
        let Some(on) = &self.on else { return };
        if on.options.mode == TrackingMode::Broadcast {
            if may_read(command) {
                on.tracker.inbox.note_read();
            }
            return;
        }
        let tracks_keys = on.tracks_next_read() && may_read(command);
        let may_write = command.has(Flags::WRITE | Flags::RUNS_SCRIPT) && !command.is_read_only();
        for key in command.keys(words).filter(|key| key.len() <= KEY_BYTES_MAX) {
            if may_write && !on.options.skips_own_writes {
                // The watch may lag, and the client must not read its old copy after its write.
                on.tracker.invalidate(key);
            }
            // A command can name keys that it never reads, if only because of a wrong argument.
            if tracks_keys
                && user.rights().is_some_and(|rights| rights.allows_name(KeyAccess::Read, key))
            {
                on.tracker.track(key);
            }
        }
    }

    /// Ends the effect of `CLIENT CACHING`.
    pub(crate) fn end_command(&mut self) {
        if let Some(on) = &mut self.on {
            on.is_reversed = false;
        }
    }

    /// Call this before `EXEC`. Commands of tracking run after those with keys, so this returns
    /// whether the client may cache keys that are not tracked.
    pub(crate) fn begin_transaction(&mut self, queue: &[Queued], user: &mut dyn User) -> bool {
        let mut has_new_options = false;
        let mut has_untracked_reads = false;
        for Queued { command, words, parsed } in queue {
            match parsed {
                Parsed::Tracking(TrackingCommand::On(_)) => has_new_options = true,
                Parsed::Tracking(TrackingCommand::Caching(mode)) => drop(self.reverse(*mode)),
                _ => self.begin_command(command, words, user),
            }
            has_untracked_reads |= has_new_options && may_read(command);
        }
        has_untracked_reads
    }

    pub(crate) fn invalidate_all(&self) {
        if let Some(on) = &self.on {
            on.tracker.inbox.note_read();
            on.tracker.inbox.push(Invalidation::All);
        }
    }
}

impl Session<'_> {
    pub(crate) fn offer_as_redirect_target(&mut self) {
        let subscribers = self.service.shared.subscribers();
        subscribers.offer_target(&mut self.tracking.target, &self.user.caller());
    }

    /// Appends the invalidations to the replies so far, however many are unsent. Otherwise a busy
    /// connection would never get any.
    #[inline]
    pub(crate) fn append_invalidations(&mut self, replies: &mut Replies) {
        if self.tracking.on.as_ref().is_some_and(|on| on.redirect.is_some()) {
            return;
        }
        while !self.has_ended
            && let Poll::Ready(push) = self.poll_invalidation(&Context::from_waker(Waker::noop()))
        {
            match push {
                Some(push) => replies.push(push, self.protocol),
                None => self.has_ended = true,
            }
        }
    }

    /// `None` ends the connection.
    #[inline]
    pub(crate) fn poll_invalidation(&mut self, cx: &Context<'_>) -> Poll<Option<Value>> {
        if self.tracking.on.is_none() && self.tracking.target.is_none() {
            return Poll::Pending;
        }
        self.poll_inboxes(cx)
            .map(|result| result.inspect_err(|closed| self.log_close(*closed)).ok())
    }

    fn poll_inboxes(&mut self, cx: &Context<'_>) -> Poll<Result<Value, Closed>> {
        if let Some(on) = &self.tracking.on {
            check_databases(&mut *self.user, on.tracker.databases)?;
        }
        while let Some(on) = &mut self.tracking.on
            && let Poll::Ready(invalidation) = on.tracker.inbox.poll_next(cx)?
        {
            if !may_see(&mut *self.user, &invalidation)? {
                continue;
            }
            let push = match on.redirect.as_ref().map(Weak::upgrade) {
                None => self.push_for(invalidation),
                Some(Some(inbox)) => {
                    inbox.push(invalidation);
                    None
                }
                Some(None) => on.note_broken_redirect(self.protocol),
            };
            if let Some(push) = push {
                return Poll::Ready(Ok(push));
            }
        }
        while let Some(target) = &self.tracking.target
            && let Poll::Ready(invalidation) = target.inbox.poll_next(cx)?
        {
            check_databases(&mut *self.user, target.databases)?;
            if may_see(&mut *self.user, &invalidation)?
                && let Some(push) = self.push_for(invalidation)
            {
                return Poll::Ready(Ok(push));
            }
        }
        Poll::Pending
    }

    fn log_close(&self, closed: Closed) {
        tracing::warn!(user = self.user.name(), "closing a caching client: {}", closed.reason());
    }

    /// `None` if the client could not tell it from a reply.
    fn push_for(&self, invalidation: Invalidation) -> Option<Value> {
        let keys = match invalidation {
            Invalidation::Key(key) => Value::Array(vec![Value::Bulk(key)]),
            Invalidation::All => Value::Null,
        };
        Some(Value::Push(match self.protocol {
            Protocol::Resp3 => vec![Value::bulk("invalidate"), keys],
            Protocol::Resp2 if self.subscriptions.is_empty() => return None,
            Protocol::Resp2 => vec![Value::bulk("message"), Value::bulk(CHANNEL), keys],
        }))
    }
}

impl Enabled {
    fn tracks_next_read(&self) -> bool {
        match self.options.mode {
            TrackingMode::AllReads => true,
            TrackingMode::OptIn => self.is_reversed,
            TrackingMode::OptOut => !self.is_reversed,
            TrackingMode::Broadcast => false,
        }
    }

    fn note_broken_redirect(&mut self, protocol: Protocol) -> Option<Value> {
        self.is_redirect_broken = true;
        if protocol != Protocol::Resp3 {
            return None;
        }
        let id = self.options.redirect?;
        Some(Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(id as i64)]))
    }
}

/// Lets the caching clients of all nodes drop their keys at once. Those that they read again
/// during the flush are invalidated as usual.
pub(crate) async fn announce_flush(database: Option<Space>, service: &Service) {
    let question =
        Question { topic: Topic::Flush, body: database.map(Space::number).into_iter().collect() };
    let _ = requests::ask_all_nodes(question).send(&*service.node, FLUSH_NOTICE_TIME).await;
}

fn may_read(command: &Command) -> bool {
    command.has(Flags::READ_ONLY | Flags::RUNS_SCRIPT)
}

fn may_see(user: &mut dyn User, invalidation: &Invalidation) -> Result<bool, Closed> {
    let Invalidation::Key(key) = invalidation else { return Ok(true) };
    Ok(user.rights().ok_or(Closed::UserDeleted)?.allows_name(KeyAccess::Read, key))
}

/// An invalidation names no database, so a connection gets those of its user's at its start.
fn check_databases(user: &mut dyn User, expected: DatabaseSet) -> Result<(), Closed> {
    if user.rights().is_some_and(|rights| rights.databases != expected) {
        Err(Closed::OtherDatabases)
    } else {
        Ok(())
    }
}
