//! Joins consecutive `MULTI`s and commands on several shards (decision 91).
//!
//! Joined members take effect at one moment: as a transaction, or as a call if they need an
//! executor or have busy keys. If that is refused, they run one by one, and each stays whole.

use super::Pipeline;
use crate::calls::{self, Origin};
use crate::dispatch::Accepted;
use crate::error::BatchError;
use crate::multi::Multi;
use crate::multi::Queued;
use crate::requests::Tried;
use crate::{Replies, Session, Transport, TransportError};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{ConnectionCommand, Invocation, Parsed, Plan};
use flotilla_commands::{Flags, reply_bytes};
use flotilla_gateway::requests;
use flotilla_types::{Feature, Operation, Slot, Transaction};
use std::pin::pin;
use std::rc::Rc;

/// A larger member runs alone.
const MEMBER_OPERATIONS_MAX: usize = 64;
const MEMBER_BYTES_MAX: usize = 64 << 10;
/// A group locks all its keys at once.
const OPERATIONS_MAX: usize = 256;
/// A member on one shard takes no locks. Only so many save more than the locks of a group cost.
const LOCKING_MEMBERS_MIN: usize = 16;
/// Reads are joined only if recent values average at most this size.
const VALUE_BYTES_MAX: usize = 1 << 10;

#[derive(Default)]
pub(super) struct Group {
    members: Vec<Member>,
    operations: usize,
}

struct Member {
    commands: Vec<Queued>,
    /// `None` for a single command.
    exec: Option<Invocation>,
    owed: OwedReplies,
}

/// Only members of one kind are joined: a write would lock the keys of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
}

/// The replies to `MULTI` and to its queued commands, which wait for those to earlier commands.
#[derive(Clone, Copy, Default)]
pub(super) struct OwedReplies(usize);

impl OwedReplies {
    fn append(self, session: &Session<'_>, replies: &mut Replies) {
        for at in 0..self.0 {
            replies
                .push(if at == 0 { Value::OK } else { Value::Status("QUEUED") }, session.protocol);
        }
    }
}

impl Member {
    /// `None` if it may be slow or have a long reply, which could make the others lose theirs.
    fn kind(&self) -> Option<Kind> {
        let parsed = || self.commands.iter().map(|queued| &queued.parsed);
        let operations = || parsed().flat_map(Parsed::operations);
        if parsed().all(|parsed| matches!(parsed, Parsed::Keys(_)))
            && operations().all(|operation| operation.mutation().is_none())
        {
            return Some(Kind::Read);
        }
        let long = Flags::READ_ONLY | Flags::TAKES_ITEMS | Flags::RUNS_SCRIPT | Flags::FUNCTIONS;
        let may_be_long = operations().any(Operation::is_get)
            || self.commands.iter().any(|queued| queued.command.has(long));
        (!may_be_long).then_some(Kind::Write)
    }

    fn append(
        &self,
        result: Result<Vec<Value>, BatchError>,
        session: &Session<'_>,
        replies: &mut Replies,
    ) {
        self.owed.append(session, replies);
        let (command, reply) = match &self.exec {
            Some(exec) => (exec.command, result.map(Value::Array)),
            None => (self.commands[0].command, result.map(|mut values| values.remove(0))),
        };
        let errors_before = replies.error_count();
        replies.push(reply.unwrap_or_else(|error| error.reply(session.service)), session.protocol);
        if let errors @ 1.. = replies.error_count() - errors_before {
            session.tools.note_failure(command, errors);
        }
    }
}

fn commands_of(members: &[Member]) -> impl Iterator<Item = &Queued> {
    members.iter().flat_map(|member| &member.commands)
}

pub(crate) fn is_small(multi: &Multi) -> bool {
    multi.cost_in_operations() <= MEMBER_OPERATIONS_MAX && multi.bytes() <= MEMBER_BYTES_MAX
}

fn may_join(parsed: &Parsed) -> bool {
    let Parsed::Keys(Plan { operations, .. }) = parsed else {
        return matches!(parsed, Parsed::NeedsExecutor);
    };
    (1..=MEMBER_OPERATIONS_MAX).contains(&operations.len())
        && operations.iter().map(Operation::data_bytes).sum::<usize>() <= MEMBER_BYTES_MAX
}

fn may_join_whole(multi: &Multi) -> bool {
    multi.is_unconditional()
        && is_small(multi)
        && !multi.queued().is_empty()
        && multi.queued().iter().all(|queued| may_join(&queued.parsed))
}

/// Whether no further command of the connection may run.
pub(super) fn is_cut_short(session: &Session<'_>, transport: &mut dyn Transport) -> bool {
    session.presence.is_cut_short() || transport.replies().is_cut_short()
}

impl Pipeline<'_> {
    /// Whether the command could join a group once the earlier ones have run.
    pub(crate) fn would_begin_group(&self, command: &Accepted) -> bool {
        !self.commands.is_empty() && may_join(&command.parsed)
    }

    /// Like [`Pipeline::add`], for a command that fits into no batch.
    pub(super) fn add_to_group(
        &mut self,
        Accepted { parsed, invocation }: Accepted,
        session: &mut Session<'_>,
    ) -> Option<Accepted> {
        if !self.commands.is_empty()
            || session.tracking.is_on()
            || !self.service.node.allows(Feature::PartialResults)
        {
            return Some(Accepted { parsed, invocation });
        }
        match parsed {
            Parsed::Connection(ConnectionCommand::Multi)
                if !self.is_empty() && session.multi.begin().is_ok() =>
            {
                self.owed = OwedReplies(1)
            }
            Parsed::Reply(Value::Status("QUEUED"))
                if self.owed.0 > 0 && is_small(&session.multi) =>
            {
                self.owed.0 += 1
            }
            Parsed::Exec if may_join_whole(&session.multi) => {
                let multi = std::mem::take(&mut session.multi);
                if let Err(error) = session.check_queued_rights(&multi) {
                    return Some(Accepted { parsed: Parsed::Reply(error), invocation });
                }
                let owed = std::mem::take(&mut self.owed);
                self.add_member(Member {
                    commands: multi.into_queued(),
                    exec: Some(invocation),
                    owed,
                });
            }
            parsed if may_join(&parsed) => {
                let Invocation { command, words } = invocation;
                let commands = vec![Queued { command, words, parsed }];
                self.add_member(Member { commands, exec: None, owed: OwedReplies(0) })
            }
            parsed => return Some(Accepted { parsed, invocation }),
        }
        None
    }

    fn add_member(&mut self, member: Member) {
        for operations in member.commands.iter().map(|queued| queued.parsed.operations()) {
            self.group.operations += operations.len().max(1);
            self.window.add_gets(operations.iter().filter(|one| one.is_get()).count());
        }
        self.group.members.push(member);
    }

    /// Runs the members, and appends their replies.
    pub(super) async fn run_group(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        let members = std::mem::take(&mut self.group).members;
        for alike in members.chunk_by(|a, b| a.kind().is_some() && a.kind() == b.kind()) {
            if !self.should_join(alike) || !self.run_members(alike, session, transport).await? {
                for member in alike.chunks(1) {
                    self.run_members(member, session, transport).await?;
                }
            }
        }
        Ok(())
    }

    fn should_join(&self, members: &[Member]) -> bool {
        let has_one_shard = |members: &[Member]| {
            let keys = commands_of(members).flat_map(|queued| queued.command.keys(&queued.words));
            let mut shards = keys.map(|key| self.slots.find(Slot::of(key)).0);
            shards.next().is_none_or(|first| shards.all(|shard| shard == first))
        };
        let fits = || {
            members[0].kind() == Some(Kind::Write)
                || (self.window.value_bytes() <= VALUE_BYTES_MAX
                    && !self.service.unread().is_crowded())
        };
        let adds_no_locks = || has_one_shard(members) || !members.chunks(1).any(has_one_shard);
        members.len() > 1 && fits() && (members.len() >= LOCKING_MEMBERS_MIN || adds_no_locks())
    }

    /// Returns false if they must run one by one.
    async fn run_members(
        &mut self,
        members: &[Member],
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<bool, TransportError> {
        if is_cut_short(session, transport) {
            return Ok(true);
        }
        let first = &members[0];
        session
            .tools
            .begin(first.exec.as_ref().map_or(&first.commands[0].words, |exec| &exec.words));
        let presence = Rc::clone(&session.presence);
        let mut result = presence.poll_during(pin!(run_at_once(members, session)), transport).await;
        if members.len() > 1 && result.as_ref().is_err_and(BatchError::is_refusal) {
            return Ok(false);
        }
        self.result_bytes += result.iter().flatten().map(reply_bytes).sum::<usize>();
        for member in members {
            let own = match &mut result {
                Ok(values) => Ok(values.drain(..member.commands.len()).collect()),
                Err(error) => Err(error.clone()),
            };
            member.append(own, session, transport.replies());
        }
        let time = session.tools.end(members.iter().map(|member| member.owed.0 + 1).sum());
        session.service.stats.durations.record(time);
        presence.note_run(time, transport).await;
        session.publish_status();
        transport.make_room().await.map(|()| true)
    }

    pub(super) fn append_owed_replies(&mut self, session: &mut Session<'_>, replies: &mut Replies) {
        if self.owed.0 == 0 {
            return;
        }
        let owed = std::mem::take(&mut self.owed);
        session.tools.begin(&[Bytes::from_static(b"MULTI")]);
        owed.append(session, replies);
        session.tools.end(owed.0);
        session.publish_status();
    }
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.operations >= OPERATIONS_MAX
    }
}

async fn run_at_once(
    members: &[Member],
    session: &mut Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    let plans = commands_of(members).map(|queued| match &queued.parsed {
        Parsed::Keys(plan) => Some(plan),
        _ => None,
    });
    let Some(plans) = plans.collect::<Option<Vec<&Plan>>>() else {
        return run_as_call(members, false, session).await;
    };
    let service = session.service;
    let operations = || plans.iter().flat_map(|plan| &plan.operations);
    let transaction = || Transaction::of(operations().cloned().collect());
    let results = match service.try_transaction(transaction()).await? {
        Tried::Done(result) => result.results,
        Tried::Busy { has_lost } => match run_as_call(members, has_lost, session).await {
            Err(error) if error.is_refusal_of_call() => {
                service.send(requests::transact(transaction())).await?.results
            }
            result => return result,
        },
    };
    let mut rest = &results[..];
    let reply_of = |plan: &&Plan| {
        let own = rest.split_off(..plan.operations.len()).expect("each operation has a result");
        service.reply(plan.shape.clone(), own)
    };
    Ok(plans.iter().map(reply_of).collect())
}

async fn run_as_call(
    members: &[Member],
    has_lost: bool,
    session: &mut Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    let copy =
        |queued: &Queued| Invocation { command: queued.command, words: queued.words.clone() };
    let mut call = session.call_of(commands_of(members).map(copy).collect());
    call.hints.has_lost = has_lost;
    Box::pin(calls::run(&mut call, Origin::Multi, session)).await
}
