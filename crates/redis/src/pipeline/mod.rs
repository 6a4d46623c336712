//! Runs consecutive commands of a connection together.
//!
//! The pipeline divides them into batches, which run in parallel. The commands of one batch take
//! effect in their order, at one moment. If a batch is refused, its commands run one by one.
//!
//! Batches are `transactions`, which are faster and exist at every format level. If one of the
//! commands needs an executor, all batches are `calls` instead. A run of only `gets` first tries
//! the requests that connections share.
//!
//! A `MULTI` or a command on several shards cannot be divided. These form a `group` instead.

mod calls;
mod gets;
pub(crate) mod group;
mod transactions;
mod window;

use crate::dispatch::Accepted;
use crate::error::BatchError;
use crate::{Service, Session, Transport, TransportError};
use flotilla_api::redis::Value;
use flotilla_commands::{CallRequest, Command, Invocation, Parsed, Plan};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_types::{Operation, ShardId};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use transactions::TransactionBatch;
use window::Window;

/// Between two runs, a connection keeps the memory for this many commands.
const KEPT_COMMANDS_MAX: usize = 16;

pub(crate) struct Pipeline<'a> {
    service: &'a Service,
    /// It runs before `commands`.
    group: group::Group,
    /// These replies follow those to the group.
    owed: group::OwedReplies,
    commands: Vec<Queued>,
    /// As of the first command. If it changed in between, two commands with the same key could run
    /// in parallel.
    slots: Arc<SlotMap>,
    window: Window<'a>,
    /// Of the results in the current run.
    result_bytes: usize,
    unbatched_runs: u8,
}

struct Queued {
    invocation: Invocation,
    /// With the shard of all its keys. `None` if it needs an executor.
    plan: Option<(ShardId, Plan)>,
}

/// Which commands share a batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// No other command depends on this one.
    Own,
    Shard(ShardId),
    All,
}

/// A command in the batch with the index `at`.
struct Placed<Part> {
    command: &'static Command,
    at: usize,
    part: Part,
}

struct Answer {
    reply: Value,
    /// The memory that the node's result has needed.
    bytes: usize,
}

/// Commands that take effect together.
trait Batch: Sized {
    /// Finds one command in its batch and in the results.
    type Part;
    type Results;

    /// The lanes of the first commands, as far as they may run at the same time.
    fn lanes(commands: &[Queued], slots: &SlotMap, service: &Service) -> Vec<Lane>;
    fn empty(session: &mut Session<'_>) -> Self;
    fn add(&mut self, command: Queued) -> Self::Part;
    fn command_count(&self) -> usize;
    /// Runs the batches in parallel.
    async fn run_all(
        batches: &mut [Self],
        session: &Session<'_>,
    ) -> Vec<Result<Self::Results, BatchError>>;
    fn take_answer(results: &mut Self::Results, part: Self::Part, service: &Service) -> Answer;
    /// Like [`Batch::run_alone`], for a command whose batch has failed without an effect.
    async fn run_again(
        &mut self,
        part: Self::Part,
        error: &BatchError,
        session: &mut Session<'_>,
    ) -> Result<Answer, BatchError>;
    /// Nothing else of the connection is in flight, so a read may wait for memory.
    async fn run_alone(command: Queued, session: &mut Session<'_>) -> Result<Answer, BatchError>;
}

impl<'a> Pipeline<'a> {
    pub(crate) fn new(service: &'a Service) -> Pipeline<'a> {
        Pipeline {
            service,
            group: group::Group::default(),
            owed: group::OwedReplies::default(),
            commands: Vec::new(),
            slots: service.node.slots(),
            window: Window::new(service),
            result_bytes: 0,
            unbatched_runs: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty() && self.group.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.window.is_full() || self.group.is_full()
    }

    /// Returns a command that must run alone, after the earlier ones.
    pub(crate) fn add(
        &mut self,
        Accepted { parsed, invocation }: Accepted,
        session: &mut Session<'_>,
    ) -> Option<Accepted> {
        if self.is_empty() {
            self.slots = self.service.node.slots();
        }
        let plan = match parsed {
            Parsed::Keys(plan) if let Some(shard) = self.shard_for(&plan.operations) => {
                for operation in &plan.operations {
                    self.window.add_operation(shard, operation);
                }
                Some((shard, plan))
            }
            Parsed::NeedsExecutor => {
                self.window.add_call(&invocation);
                None
            }
            parsed => return self.add_to_group(Accepted { parsed, invocation }, session),
        };
        self.commands.push(Queued { invocation, plan });
        None
    }

    /// `None` if the operations are too large for a batch, or concern several shards.
    fn shard_for(&self, operations: &[Operation]) -> Option<ShardId> {
        let mut shards = operations.iter().map(|operation| self.slots.shard_of(operation.key()));
        let first = shards.next()?;
        (!window::is_large(operations) && shards.all(|shard| shard == first)).then_some(first)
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
        let _space = self.window.begin_run();
        if !self.group.is_empty() {
            Box::pin(self.run_group(session, transport)).await?;
            if group::is_cut_short(session, transport) {
                self.commands.clear();
                return Ok(());
            }
        }
        if !self.commands.is_empty() {
            self.run_commands(session, transport).await?;
        }
        self.window.end_run(std::mem::take(&mut self.result_bytes));
        self.append_owed_replies(session, transport.replies());
        Ok(())
    }

    async fn run_commands(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        session.tools.begin(&self.commands[0].invocation.words);
        let count = self.commands.len();

        if self.can_batch_gets() {
            self.run_batched_gets(transport, session).await;
        }
        if self.commands.iter().all(|command| command.plan.is_some()) {
            self.run_as::<TransactionBatch>(session, transport).await?;
        } else {
            Box::pin(self.run_as::<CallRequest>(session, transport)).await?;
        }
        self.commands.shrink_to(KEPT_COMMANDS_MAX);

        let time = session.tools.end(count);
        self.service.stats.durations.record(time);
        session.presence.note_run(time, transport).await;
        session.publish_activity();
        Ok(())
    }

    async fn run_as<B: Batch>(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        while self.commands.len() > 1 {
            Box::pin(self.run_together::<B>(session, transport)).await?;
            if !self.is_empty() {
                // Otherwise its own replies could take the space of the remaining commands.
                transport.make_room().await?;
            }
        }
        if let Some(last) = self.commands.pop() {
            let command = last.invocation.command;
            let presence = Rc::clone(&session.presence);
            let answer = presence.poll_during(pin!(B::run_alone(last, session)), transport).await;
            session.append_reply(command, self.reply_of(answer), transport.replies());
        }
        Ok(())
    }

    /// Runs as many of the commands as can run at the same time.
    async fn run_together<B: Batch>(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut dyn Transport,
    ) -> Result<(), TransportError> {
        let (mut batches, parts) = self.divide::<B>(session);
        let presence = Rc::clone(&session.presence);
        let mut results =
            presence.poll_during(pin!(B::run_all(&mut batches, session)), transport).await;
        // Later commands have already run, so they get their replies even if the transport fails.
        let mut room = Ok(());
        for Placed { command, at, part } in parts {
            let batch = &mut batches[at];
            let count = batch.command_count();
            let runs_again =
                results[at].as_ref().is_err_and(|error| error.may_succeed_alone(count));
            if runs_again && room.is_ok() {
                // If this fails, the command does not run: a pop would lose its element.
                room = transport.make_room().await;
            }
            let answer = match &mut results[at] {
                Ok(results) => Ok(B::take_answer(results, part, self.service)),
                Err(error) if runs_again && room.is_ok() => {
                    presence
                        .poll_during(pin!(batch.run_again(part, error, session)), transport)
                        .await
                }
                Err(error) => Err(error.clone()),
            };
            session.append_reply(command, self.reply_of(answer), transport.replies());
        }
        room
    }

    /// Takes the first commands. Returns their batches, and the place of each command.
    fn divide<B: Batch>(&mut self, session: &mut Session<'_>) -> (Vec<B>, Vec<Placed<B::Part>>) {
        let has_many_gets = self.leading_gets().nth(window::READS_MAX).is_some();
        let count = if has_many_gets { self.window.single_gets_max() } else { self.commands.len() };
        let lanes = B::lanes(&self.commands[..count], &self.slots, self.service);
        assert!(!lanes.is_empty(), "each run makes progress");
        let mut batches =
            Vec::with_capacity(lanes.iter().filter(|lane| **lane == Lane::Own).count());
        let mut parts = Vec::with_capacity(lanes.len());
        let mut batch_of_lane = BTreeMap::new();
        for (queued, lane) in self.commands.drain(..lanes.len()).zip(lanes) {
            let at = match lane {
                Lane::Own => batches.len(),
                shared => *batch_of_lane.entry(shared).or_insert(batches.len()),
            };
            if at == batches.len() {
                batches.push(B::empty(session));
            }
            let command = queued.invocation.command;
            parts.push(Placed { command, at, part: batches[at].add(queued) });
        }
        (batches, parts)
    }

    fn reply_of(&mut self, answer: Result<Answer, BatchError>) -> Value {
        match answer {
            Ok(Answer { reply, bytes }) => {
                self.result_bytes += bytes;
                reply
            }
            Err(error) => error.reply(self.service),
        }
    }
}
