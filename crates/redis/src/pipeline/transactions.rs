//! Batches of commands on strings.
//!
//! The writes to a shard become one transaction, which keeps their order. A read joins it if
//! another command has its key. All other reads run on their own.

use super::{Answer, Batch, Lane, Queued};
use crate::error::BatchError;
use crate::requests::result_bytes;
use crate::{Service, Session};
use flotilla_commands::{Invocation, Parsed, Plan, Shape};
use flotilla_gateway::requests;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_types::{Change, Key, Operation, OperationResult, SMALL_BYTES_MAX, planted_bug};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const HAS_PLAN: &str = "only commands with plans form transactions";

#[derive(Default)]
pub(super) struct TransactionBatch {
    operations: Vec<Operation>,
    command_count: usize,
}

pub(super) struct Part {
    operations: Range<usize>,
    shape: Shape,
    /// The node consumes the operations. In the rare case of a refusal, this is parsed again.
    invocation: Invocation,
}

impl Batch for TransactionBatch {
    type Part = Part;
    type Results = Vec<OperationResult>;

    fn lanes(commands: &[Queued], _: &SlotMap, service: &Service) -> Vec<Lane> {
        let plans = commands.iter().map(|command| command.plan.as_ref().expect(HAS_PLAN));
        let operations = plans.clone().flat_map(|(_, plan)| &plan.operations);
        if operations.clone().all(|operation| operation.mutation().is_some()) {
            return plans.map(|(shard, _)| Lane::Shard(*shard)).collect();
        }
        let repeated = repeated_keys(operations);
        let needs_order = |operation: &Operation| {
            planted_bug!(service.node, ReadOvertakesWrite, return operation.mutation().is_some());
            operation.mutation().is_some() || repeated.contains(operation.key())
        };
        let mut returned = ReturnedBytes::new(service);
        let mut lanes = Vec::with_capacity(commands.len());
        for (shard, plan) in plans {
            if !plan.operations.iter().any(needs_order) {
                lanes.push(Lane::Own);
                continue;
            }
            returned.add(plan);
            if !returned.fit() && !lanes.is_empty() {
                break;
            }
            lanes.push(Lane::Shard(*shard));
        }
        lanes
    }

    fn empty(_: &mut Session<'_>) -> TransactionBatch {
        TransactionBatch::default()
    }

    fn add(&mut self, Queued { invocation, plan }: Queued) -> Part {
        let (_, Plan { operations, shape }) = plan.expect(HAS_PLAN);
        let start = self.operations.len();
        if start == 0 {
            self.operations = operations;
        } else {
            self.operations.extend(operations);
        }
        self.command_count += 1;
        Part { operations: start..self.operations.len(), shape, invocation }
    }

    fn command_count(&self) -> usize {
        self.command_count
    }

    /// Once a get lacks memory, the large values of later gets are dropped, because it would wait
    /// for them. No other batch has the key of such a get. A transaction cannot be repeated, so its
    /// values are copied instead.
    async fn run_all(
        batches: &mut [TransactionBatch],
        session: &Session<'_>,
    ) -> Vec<Result<Vec<OperationResult>, BatchError>> {
        let service = session.service;
        let mut sent = Vec::with_capacity(batches.len());
        for batch in batches {
            let operations = std::mem::take(&mut batch.operations);
            let is_get = matches!(operations[..], [Operation::Get(_)]);
            sent.push((service.send(requests::run(operations)), is_get));
        }
        let mut results = Vec::with_capacity(sent.len());
        let mut lacks_memory = false;
        for (result, is_get) in sent {
            results.push(match result.await {
                Err(failure) if is_get && failure.lacks_space() => {
                    lacks_memory = true;
                    Err(BatchError::Postponed)
                }
                Err(failure) => Err(BatchError::Failed(failure)),
                Ok(read)
                    if is_get && lacks_memory && result_bytes(&read.results) > SMALL_BYTES_MAX =>
                {
                    Err(BatchError::Postponed)
                }
                Ok(done) => Ok(done.results),
            });
        }
        if lacks_memory {
            for results in results.iter_mut().flatten() {
                move_to_buffers(results, service);
            }
        }
        results
    }

    fn take_answer(results: &mut Vec<OperationResult>, part: Part, service: &Service) -> Answer {
        let own = &mut results[part.operations];
        let answer = answer_of(part.shape, own, service);
        // Its values are freed as soon as they are encoded.
        own.fill(OperationResult::Absent);
        answer
    }

    async fn run_again(
        &mut self,
        part: Part,
        error: &BatchError,
        session: &mut Session<'_>,
    ) -> Result<Answer, BatchError> {
        let Invocation { command, words } = part.invocation;
        let Parsed::Keys(plan) = command.parse(&words, session.limits, session.database) else {
            unreachable!("the limits and the database change only between pipelines")
        };
        if error.is_disk_full() && plan.operations.iter().any(needs_space) {
            return Err(error.clone());
        }
        let done = session.service.run_alone(plan.operations).await?;
        Ok(answer_of(plan.shape, &done.results, session.service))
    }

    async fn run_alone(command: Queued, session: &mut Session<'_>) -> Result<Answer, BatchError> {
        let (_, Plan { operations, shape }) = command.plan.expect(HAS_PLAN);
        let done = session.service.run_alone(operations).await?;
        Ok(answer_of(shape, &done.results, session.service))
    }
}

fn needs_space(operation: &Operation) -> bool {
    operation.mutation().is_some_and(|mutation| mutation.change != Change::Delete)
}

fn answer_of(shape: Shape, results: &[OperationResult], service: &Service) -> Answer {
    let bytes = results.iter().map(OperationResult::bytes).sum();
    Answer { reply: service.reply(shape, results), bytes }
}

/// Copies large values, so that they count as buffers of the connection and no longer as reads.
fn move_to_buffers(results: &mut [OperationResult], service: &Service) {
    for result in results {
        if let OperationResult::Value { value, .. } = result
            && value.len() > SMALL_BYTES_MAX
        {
            let space = service.settings().unread.buffers.charge(value.len());
            *value = space.attach(value.to_vec().into());
        }
    }
}

fn repeated_keys<'a>(operations: impl Iterator<Item = &'a Operation>) -> BTreeSet<&'a Key> {
    let mut keys: Vec<&Key> = operations.map(Operation::key).collect();
    keys.sort_unstable();
    keys.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect()
}

/// The most that the transactions of one run can return. If that did not fit, the last ones could
/// wait for the memory that the results of the first ones hold.
struct ReturnedBytes<'a> {
    service: &'a Service,
    /// A get counts as the largest value, unless an earlier command has set its key.
    lengths: BTreeMap<&'a Key, usize>,
    bytes: usize,
}

impl<'a> ReturnedBytes<'a> {
    fn new(service: &'a Service) -> ReturnedBytes<'a> {
        ReturnedBytes { service, lengths: BTreeMap::new(), bytes: 0 }
    }

    fn add(&mut self, plan: &'a Plan) {
        let value_bytes_max = self.service.settings().value_bytes_max;
        for operation in &plan.operations {
            if let Some(mutation) = operation.mutation() {
                let length = match &mutation.change {
                    Change::Put { value, .. } if mutation.condition.is_always() => value.len(),
                    _ => value_bytes_max,
                };
                self.lengths.insert(&mutation.key, length);
            } else if operation.is_get() {
                self.bytes += self.lengths.get(operation.key()).unwrap_or(&value_bytes_max);
            }
        }
    }

    fn fit(&self) -> bool {
        let settings = self.service.settings();
        self.bytes <= settings.returned_bytes_max.max(settings.value_bytes_max)
    }
}
