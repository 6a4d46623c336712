//! Batches that run as calls.
//!
//! Applications store a job and then push its id, without `MULTI`. So the commands form one call.
//! Only reads, and repetitions of one command, are divided by shard.

use super::{Answer, Batch, Lane, Queued};
use crate::calls::{self, Origin};
use crate::error::BatchError;
use crate::{Service, Session};
use flotilla_api::redis::Value;
use flotilla_commands::{CallRequest, Command, Flags, Invocation, reply_bytes};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_types::{Slot, planted_bug};
use futures_util::{StreamExt, stream};
use std::cell::Cell;

/// Calls of one pipeline that may be producing large replies. Each has its own limit.
const RETURNING_CALLS_MAX: usize = 8;

impl Batch for CallRequest {
    /// The index of the command.
    type Part = usize;
    type Results = Vec<Value>;

    fn lanes(commands: &[Queued], slots: &SlotMap, service: &Service) -> Vec<Lane> {
        let first = commands[0].invocation.command;
        let lane_of = |queued: &Queued| {
            let Invocation { command, words } = &queued.invocation;
            let mut shards = command.keys(words).map(|key| slots.find(Slot::of(key)).0);
            let shard = shards.next()?;
            planted_bug!(service.node, DependentCallsDivided, return Some(Lane::Shard(shard)));
            let has_one_shard = shards.all(|other| other == shard);
            (has_one_shard && is_independent(command, first)).then_some(Lane::Shard(shard))
        };
        let by_shard: Option<Vec<Lane>> = commands.iter().map(lane_of).collect();
        by_shard.unwrap_or_else(|| vec![Lane::All; commands.len()])
    }

    fn empty(session: &mut Session<'_>) -> CallRequest {
        session.call_of(Vec::new())
    }

    fn add(&mut self, command: Queued) -> usize {
        self.commands.push(command.invocation);
        self.commands.len() - 1
    }

    fn command_count(&self) -> usize {
        self.commands.len()
    }

    /// The replies wait for each other. Once they are large, no further call starts.
    async fn run_all(
        batches: &mut [CallRequest],
        session: &Session<'_>,
    ) -> Vec<Result<Vec<Value>, BatchError>> {
        if let [only] = batches {
            return vec![run_or_postpone(only, session).await];
        }
        let returns_data = batches[0].is_read_only() || batches[0].takes_items();
        let parallel_max = if returns_data { RETURNING_CALLS_MAX } else { batches.len() };
        let held_bytes = Cell::new(0);
        let is_full = || held_bytes.get() > session.service.reply_share();
        let mut results = vec![Err(BatchError::Postponed); batches.len()];
        let calls = stream::iter(batches.iter_mut().zip(&mut results));
        let all = calls.for_each_concurrent(parallel_max, async |(call, result)| {
            if is_full() {
                return;
            }
            *result = run_or_postpone(call, session).await;
            let Ok(replies) = result else { return };
            held_bytes.update(|held| held + replies.iter().map(reply_bytes).sum::<usize>());
            // An earlier read may have to wait for this memory.
            if is_full() && call.is_read_only() {
                *result = Err(BatchError::Postponed);
            }
        });
        all.await;
        results
    }

    fn take_answer(replies: &mut Vec<Value>, at: usize, _: &Service) -> Answer {
        let reply = std::mem::replace(&mut replies[at], Value::Null);
        Answer { bytes: reply_bytes(&reply), reply }
    }

    async fn run_again(
        &mut self,
        at: usize,
        _: &BatchError,
        session: &mut Session<'_>,
    ) -> Result<Answer, BatchError> {
        let invocation = std::mem::take(&mut self.commands[at]);
        CallRequest::run_alone(Queued { invocation, plan: None }, session).await
    }

    async fn run_alone(command: Queued, session: &mut Session<'_>) -> Result<Answer, BatchError> {
        let mut call = session.call_of(vec![command.invocation]);
        let mut replies = match run_or_postpone(&mut call, session).await {
            Err(BatchError::Postponed) => Box::pin(read_when_it_fits(&call, session)).await?,
            result => result?,
        };
        Ok(CallRequest::take_answer(&mut replies, 0, session.service))
    }
}

/// Whether the command may overtake those of other shards, in a pipeline that begins with `first`.
fn is_independent(command: &Command, first: &Command) -> bool {
    if command.has(Flags::RUNS_SCRIPT) {
        // It may publish, or use keys that it does not declare.
        false
    } else if first.is_read_only() {
        command.is_read_only()
    } else {
        // Messages keep their order, and the patterns of `SORT` name further keys.
        command == first && !command.has(Flags::PUBSUB | Flags::KEY_PATTERNS)
    }
}

/// Postpones a read whose reply does not fit into memory.
async fn run_or_postpone(
    call: &mut CallRequest,
    session: &Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    match calls::run(call, Origin::Pipeline, session).await {
        Err(error) if error.lacks_space() && call.is_read_only() => Err(BatchError::Postponed),
        result => result,
    }
}

async fn read_when_it_fits(
    call: &CallRequest,
    session: &Session<'_>,
) -> Result<Vec<Value>, BatchError> {
    let read = async || match calls::run(&mut call.clone(), Origin::Pipeline, session).await {
        Err(BatchError::Failed(failure)) => Err(failure),
        result => Ok(result),
    };
    session.service.retry_for_space(read).await?
}
