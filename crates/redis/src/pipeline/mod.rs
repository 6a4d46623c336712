//! Runs the commands that have arrived on a connection together (docs/internals/pipelines.md).
//!
//! A *step* takes all of them, and has a space for their replies. What needs more, or exceeds a
//! limit, is refused without an effect, and runs in smaller steps.
//!
//! | Module | Content |
//! |---|---|
//! | `packed`, `pause` | plain gets or sets, which need no members; when not to pack them |
//! | `member` | a command or a `MULTI`; the commands that end a step |
//! | `order` | which members take effect together, and which one after the other |
//! | `quorums`, `refusal` | the check before a transaction; what follows a failed write |
//! | `step`, `gets` | passes the batches of a step to `commit`; runs gets in shared batches |
//! | `stride` | the size of the steps after a refusal |

mod gets;
mod member;
mod order;
mod packed;
mod pause;
mod quorums;
mod refusal;
mod step;
mod stride;

pub(crate) use order::Crowd;
pub(crate) use quorums::Quorums;
pub(crate) use refusal::Doubt;

use crate::commit::{self, Queued};
use crate::dispatch::Accepted;
use crate::error::BatchError;
use crate::{Replies, Service, Session, Transport, TransportError};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Invocation, Parsed, reply_bytes};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{Permit, SMALL_BYTES_MAX, Transaction};
use gets::Gets;
use member::Member;
use packed::Packed;
use pause::Pause;
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use step::Step;
use stride::Stride;

const COMMANDS_MAX: usize = 1_000;
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// The gap before a `SETRANGE` is usually filled already, so it counts with this part of its size.
const GAP_DIVISOR: usize = 8;
/// Between two runs, a connection keeps the memory for this many commands.
const KEPT_COMMANDS_MAX: usize = 16;

pub(crate) struct Pipeline<'a> {
    service: &'a Service,
    /// Empty while there are members.
    packed: Packed,
    /// Before a run, the first member has not run yet.
    members: Vec<Member>,
    /// Whether the time of the next step has begun already, when its commands were packed.
    has_begun: bool,
    /// During a run, the replies of so many members are appended already.
    appended: usize,
    bytes: usize,
    operations: usize,
    /// As of the first command. If it changed in between, two commands with the same key could run
    /// in parallel.
    slots: Arc<SlotMap>,
    gets: Gets,
    pause_of_puts: Pause,
}

impl<'a> Pipeline<'a> {
    pub(crate) fn new(service: &'a Service) -> Pipeline<'a> {
        let slots = service.node.slots();
        Pipeline {
            service,
            packed: Packed::default(),
            members: Vec::new(),
            has_begun: false,
            appended: 0,
            bytes: 0,
            operations: 0,
            slots,
            gets: Gets::default(),
            pause_of_puts: Pause::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.len() + self.packed.len() == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.members.len() + self.packed.len() >= COMMANDS_MAX
            || self.bytes >= BYTES_MAX
            || self.operations >= Transaction::OPERATIONS_MAX
    }

    /// Returns a command that must run alone, after the earlier ones.
    pub(crate) fn add(
        &mut self,
        mut command: Accepted,
        session: &mut Session<'_>,
    ) -> Option<Accepted> {
        if let Some(reply) = session.prepare(&command.parsed) {
            command.parsed = Parsed::Reply(reply);
        }
        if !session.may_join(&command.parsed)
            || (self.is_empty() && matches!(command.parsed, Parsed::Reply(_)))
        {
            return Some(command);
        }
        if self.is_empty() {
            self.slots = self.service.node.slots();
        }
        self.unpack(session);
        let mut queued = None;
        if matches!(command.parsed, Parsed::Exec) {
            match session.take_queued() {
                Ok(commands) => queued = Some(commands),
                Err(error) => command.parsed = Parsed::Reply(error),
            }
        }
        let mut member = Member::new(command, queued, &self.slots);
        if let Some(previous) = self.members.last() {
            member.follows_reply = !previous.is_open();
        } else if let Some((reply, _)) = member.reply {
            let Queued { command, words, .. } = member.last;
            return Some(Accepted {
                parsed: Parsed::Reply(reply),
                invocation: Invocation { command, words },
            });
        }
        self.count(&member);
        self.members.push(member);
        None
    }

    fn count(&mut self, member: &Member) {
        for Queued { words, parsed, .. } in member.all_commands() {
            let data_bytes = match parsed {
                Parsed::Reply(Value::Status(_)) => continue,
                Parsed::Reply(reply) => reply_bytes(reply),
                _ => member::joined_bytes(parsed) / GAP_DIVISOR,
            };
            self.bytes += data_bytes.max(words.iter().map(Bytes::len).sum());
            self.operations += parsed.operations().len();
        }
    }

    /// Runs the commands, and appends their replies.
    pub(crate) async fn run(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        if self.is_empty() {
            return Ok(());
        }
        (self.bytes, self.operations) = (0, 0);
        self.pause_of_puts.count_run();
        self.gets.begin_run();
        if self.members.is_empty() {
            self.run_packed(session, transport).await
        } else {
            self.run_members(session, transport).await
        }
    }

    /// At least one of them is open.
    async fn run_members(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        match &self.members[..] {
            [only] if only.can_run_directly() && !session.is_refusing(transport.replies()) => {
                let only = self.members.pop().expect("it was just matched").last;
                let command = only.command;
                if !std::mem::take(&mut self.has_begun) {
                    session.tools.begin(&only.words);
                }
                let presence = Rc::clone(&session.presence);
                let reply = presence
                    .poll_during(pin!(commit::run_lone_command(only, session)), transport)
                    .await;
                session.append_reply(command, reply, transport.replies());
                end_step(1, session, transport).await;
                session.publish_activity();
                Ok(())
            }
            _ => {
                let result = Box::pin(self.run_sections(session, transport)).await;
                let may_have_multi = self
                    .members
                    .iter()
                    .any(|member| matches!(member.last.parsed, Parsed::Exec | Parsed::Reply(_)));
                self.clear_members();
                if may_have_multi {
                    session.publish_status()
                } else {
                    session.publish_activity()
                }
                result
            }
        }
    }

    /// Ends a run whose future was dropped. Its open members may be in flight.
    pub(crate) fn abandon(&mut self, session: &mut Session<'_>, replies: &mut Replies) {
        let failure = Failure::unknown(FailureReason::Timeout, "the node closes this connection");
        let error = session.service.failure_reply(failure);
        self.unpack(session);
        give_up(&mut self.members[self.appended..], &error, session, replies);
        self.clear_members();
    }

    fn clear_members(&mut self) {
        self.members.clear();
        self.members.shrink_to(KEPT_COMMANDS_MAX);
        self.appended = 0;
        self.has_begun = false;
    }

    async fn run_sections(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        let service = self.service;
        let empty_call = session.call_of(Vec::new());
        let has_waited_in_vain = &Cell::new(false);
        let mut start = 0;
        for end in order::section_ends(&self.members) {
            let is_one_batch = order::is_one_batch(&self.members[start..end]);
            let mut stride = Stride::ALL;
            let mut held = None;
            while start < end {
                let rest = &mut self.members[start..end];
                // Otherwise its own replies could take the space of the remaining commands.
                let room = if start > 0 { transport.make_room().await } else { Ok(()) };
                // The reply of a command that has run must wait for all commands before it.
                let is_dismissed =
                    start > 0 && transport.is_dismissed() && !rest.iter().any(has_run);
                if room.is_err()
                    || is_dismissed
                    || session.presence.is_cut_short()
                    || transport.replies().is_cut_short()
                {
                    let error = BatchError::Postponed.reply(service);
                    give_up(rest, &error, session, transport.replies());
                    return room;
                }
                let held_bytes = held.as_ref().map_or(0, Permit::bytes);
                let space = service.step_space().saturating_sub(held_bytes);
                let count = if space > SMALL_BYTES_MAX { stride.count } else { 1 };
                if !std::mem::take(&mut self.has_begun) {
                    session.tools.begin(&rest[0].last.words);
                }
                let had_waited = has_waited_in_vain.get();
                let empty_call = &empty_call;
                let refusal = session.refusal(transport.replies());
                let step =
                    Step { is_one_batch, refusal, space, empty_call, has_waited_in_vain, session };
                let progress = session
                    .presence
                    .poll_during(pin!(step.run(rest, count, &mut self.gets)), transport)
                    .await;
                stride.adapt(&progress, service.reply_share().min(space));
                if has_waited_in_vain.get() && !had_waited {
                    stride = Stride::ALL;
                }

                let ready = rest.iter().take_while(|member| !member.is_open()).count();
                let accepted = append(&mut rest[..ready], session, transport.replies());
                let held_bytes = rest[ready..].iter().map(Member::reply_bytes).sum();
                held =
                    (held_bytes > 0).then(|| service.settings().unread.buffers.charge(held_bytes));
                start += ready;
                self.appended = start;
                end_step(accepted, session, transport).await;
            }
        }
        Ok(())
    }
}

/// Returns how many of the commands were accepted.
fn append(members: &mut [Member], session: &Session<'_>, replies: &mut Replies) -> usize {
    replies.reserve(members.iter().map(Member::reply_bytes).sum());
    let mut accepted = 0;
    for member in members {
        let (reply, _) = member.reply.take().expect("the member has run");
        if member.last.words.is_empty() {
            replies.push(reply, session.protocol);
        } else {
            accepted += 1;
            session.append_reply(member.last.command, reply, replies);
        }
    }
    accepted
}

fn has_run(member: &Member) -> bool {
    !member.is_open() && member.commands().next().is_some()
}

/// Commands that have run get their replies, and open ones before them get the error. The rest get
/// no reply, so the connection ends: its client would take any later reply for one of theirs.
fn give_up(
    members: &mut [Member],
    error: &Value,
    session: &mut Session<'_>,
    replies: &mut Replies,
) {
    session.has_ended = true;
    let count = members.iter().rposition(has_run).map_or(0, |last| last + 1);
    for member in members[..count].iter_mut().filter(|member| member.is_open()) {
        member.set_reply(error.clone());
    }
    append(&mut members[..count], session, replies);
}

async fn end_step(commands: usize, session: &mut Session<'_>, transport: &mut dyn Transport) {
    let time = session.tools.end(commands);
    session.service.stats.durations.record(time);
    session.presence.note_run(time, transport).await;
}
