//! Runs consecutive commands of a connection together, if each concerns one shard.
//!
//! The writes to a shard become one transaction, which keeps their order. A read joins it if
//! another command has its key. All other reads run on their own. Different shards run in parallel.
//! If a full disk refuses a transaction, its reads and deletes run one by one. So do gets whose
//! values do not fit into memory together, and commands that together rewrite too much.
//!
//! If one of the commands needs an executor, all of them run as calls instead.

use super::dispatch::Accepted;
use super::requests::{may_succeed_alone, result_of};
use super::session::Session;
use super::transport::{Transport, TransportError};
use super::{RedisServer, calls};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{Invocation, Parsed, Plan, Shape};
use flotilla_node::returned_bytes_max;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_types::{
    Change, Key, Operation, OperationResult, SMALL_BYTES_MAX, ShardId, Transaction,
    TransactionResult,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

const OPERATIONS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// Operations that may each copy a value of 8 MiB. A transaction allows no more.
const REWRITES_MAX: usize = 32;
/// The number of parallel reads follows the size of recent values, so that their replies need at
/// most about [`READ_BYTES`].
const READS_FIRST: usize = 4;
const READS_MAX: usize = 64;
const READ_BYTES: usize = 8 << 20;
/// Between two runs, a connection keeps the memory for this many commands.
const KEPT_COMMANDS_MAX: usize = 16;

pub(super) struct Pipeline<'a> {
    server: &'a RedisServer,
    commands: Vec<(ShardId, Plan)>,
    /// Of all commands, including those without a plan.
    invocations: Vec<Invocation>,
    /// As of the first command. If it changed in between, two commands with the same key could run
    /// in parallel.
    slots: Arc<SlotMap>,
    size: Size,
    reads_max: usize,
    /// The average size of a result in the last run with reads. Until then, a cautious guess.
    value_bytes: usize,
    /// Of the results in the current run.
    result_bytes: usize,
}

#[derive(Default)]
struct Size {
    operations: usize,
    bytes: usize,
    reads: usize,
    rewrites: usize,
    needs_space: bool,
    /// By the last bits of the shard. All values of a transaction must fit into its results.
    gets: [u8; 32],
    gets_max: usize,
}

/// Where the results of a command are.
struct Place {
    request: usize,
    operations: Range<usize>,
    shape: Shape,
    /// Its operations, if they may succeed alone after the request was refused.
    fallback: Option<Vec<Operation>>,
}

/// How a request has ended.
enum Answer {
    Done(TransactionResult),
    Failed(Value),
    /// Nothing was applied, and smaller requests may succeed.
    Refused(Failure),
    /// A get must run again, after the earlier replies have freed their memory.
    Repeat(Key),
}

impl Size {
    fn add(&mut self, shard: ShardId, operation: &Operation) {
        self.operations += 1;
        self.bytes += operation.data_bytes();
        self.needs_space |= needs_space(operation);
        match operation.mutation() {
            None => self.reads += 1,
            Some(mutation) if matches!(mutation.change, Change::Edit(_)) => self.rewrites += 1,
            Some(_) => {}
        }
        if operation.is_get() {
            let gets = &mut self.gets[shard.0 as usize % 32];
            *gets += 1;
            self.gets_max = self.gets_max.max(usize::from(*gets));
        }
    }
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(server: &'a RedisServer) -> Pipeline<'a> {
        Pipeline {
            server,
            commands: Vec::new(),
            invocations: Vec::new(),
            slots: server.node.slots(),
            size: Size::default(),
            reads_max: READS_FIRST,
            value_bytes: SMALL_BYTES_MAX,
            result_bytes: 0,
        }
    }

    /// Returns a command that must run alone, after the earlier ones.
    pub(super) fn add(&mut self, Accepted { call, invocation }: Accepted) -> Option<Accepted> {
        match call {
            Parsed::Keys(plan) => {
                if let Some(plan) = self.add_plan(plan) {
                    return Some(Accepted { call: Parsed::Keys(plan), invocation });
                }
            }
            Parsed::NeedsExecutor => {
                self.size.operations += 1;
                self.size.bytes += invocation.words.iter().map(Bytes::len).sum::<usize>();
                self.size.reads += usize::from(invocation.command.is_read_only());
            }
            call => return Some(Accepted { call, invocation }),
        }
        self.invocations.push(invocation);
        None
    }

    fn add_plan(&mut self, plan: Plan) -> Option<Plan> {
        if self.commands.is_empty() {
            self.slots = self.server.node.slots();
        }
        let operations = &plan.operations;
        let shard_of = |operation: &Operation| self.slots.shard_of(operation.key());
        let shard = shard_of(&operations[0]);
        let bytes: usize = operations.iter().map(Operation::data_bytes).sum();
        let gets = operations.iter().filter(|operation| operation.is_get()).count();
        let is_large = bytes > BYTES_MAX || operations.len() > OPERATIONS_MAX || gets > 1;
        if is_large || operations[1..].iter().any(|operation| shard_of(operation) != shard) {
            return Some(plan);
        }
        for operation in operations {
            self.size.add(shard, operation);
        }
        self.commands.push((shard, plan));
        None
    }

    pub(super) fn is_full(&self) -> bool {
        let Size { operations, bytes, reads, rewrites, gets_max, .. } = self.size;
        operations >= OPERATIONS_MAX
            || bytes >= BYTES_MAX
            || reads >= self.reads_max
            || !self.has_memory_for(reads + 1)
            || rewrites >= REWRITES_MAX
            || (gets_max + 1) * self.server.options.value_bytes_max > Transaction::RESULT_BYTES_MAX
    }

    /// Small results are never refused. So while memory is short, few of them are read at a time.
    fn has_memory_for(&self, reads: usize) -> bool {
        let bytes = self.uncounted_bytes(reads);
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        !self.server.unread.is_crowded() && self.server.options.unread.buffers.has_space(bytes)
    }

    /// The expected memory of results that are too small to count as unread replies.
    fn uncounted_bytes(&self, reads: usize) -> usize {
        reads * self.value_bytes.min(SMALL_BYTES_MAX)
    }

    /// Runs the commands, and appends their replies.
    pub(super) async fn run(
        &mut self,
        session: &mut Session<'_>,
        transport: &mut Transport<'_>,
    ) -> Result<(), TransportError> {
        if self.invocations.is_empty() {
            return Ok(());
        }
        let count = self.invocations.len();
        session.observer.begin(&self.invocations[0].words);
        let size = std::mem::take(&mut self.size);
        self.result_bytes = 0;
        let expected_bytes = self.uncounted_bytes(size.reads);
        let buffers = &self.server.options.unread.buffers;
        let _space = (expected_bytes > SMALL_BYTES_MAX).then(|| buffers.charge(expected_bytes));
        if self.invocations.len() > self.commands.len() {
            self.commands.clear();
            let commands = std::mem::take(&mut self.invocations);
            self.result_bytes = Box::pin(calls::run_pipeline(commands, session, transport)).await?;
        }
        self.invocations.clear();
        self.invocations.shrink_to(KEPT_COMMANDS_MAX);
        let protocol = session.protocol;
        if self.commands.len() == 1
            && let Some((_, Plan { operations, shape })) = self.commands.pop()
        {
            transport.replies.push(self.run_one(operations, shape).await, protocol);
        }
        while !self.commands.is_empty() {
            self.run_together(&size, protocol, transport).await?;
            if !self.commands.is_empty() {
                // Otherwise its own replies could take the space of the remaining commands.
                transport.make_room().await?;
            }
        }
        self.commands.shrink_to(KEPT_COMMANDS_MAX);
        self.adjust_reads_max(size.reads);
        self.server.metrics.durations.record(session.observer.end(count));
        session.publish_activity();
        Ok(())
    }

    async fn run_one(&mut self, operations: Vec<Operation>, shape: Shape) -> Value {
        match self.server.request_alone(request_of(operations)).await.and_then(result_of) {
            Ok(result) => self.reply(shape, &result.results),
            Err(error) => error,
        }
    }

    /// Runs as many of the commands as can run at the same time.
    async fn run_together(
        &mut self,
        size: &Size,
        protocol: Protocol,
        transport: &mut Transport<'_>,
    ) -> Result<(), TransportError> {
        let (requests, places) = combine(&mut self.commands, size, self.server);
        let mut answers = send_all(requests, self.server).await;
        // Later commands have already run, so they get their replies even if the transport fails.
        let mut room = Ok(());
        for Place { request, operations, shape, fallback } in places {
            let value = match (&mut answers[request], fallback) {
                (Answer::Done(result), _) => {
                    let own = &mut result.results[operations];
                    let value = self.reply(shape, own);
                    // Its values are freed as soon as they are encoded.
                    own.fill(OperationResult::Absent);
                    value
                }
                (Answer::Refused(failure), Some(operations))
                    if failure.reason != FailureReason::DiskFull
                        || !operations.iter().any(needs_space) =>
                {
                    self.run_one(operations, shape).await
                }
                (Answer::Refused(failure), _) => self.server.failure_reply(failure.clone()),
                (Answer::Failed(error), _) => error.clone(),
                (Answer::Repeat(key), _) => {
                    if room.is_ok() {
                        room = transport.make_room().await;
                    }
                    if room.is_ok() {
                        self.run_one(vec![Operation::Get(key.clone())], shape).await
                    } else {
                        self.server.failure_reply(Failure::too_many_unread())
                    }
                }
            };
            transport.replies.push(value, protocol);
        }
        room
    }

    fn reply(&mut self, shape: Shape, results: &[OperationResult]) -> Value {
        self.result_bytes += results.iter().map(OperationResult::bytes).sum::<usize>();
        self.server.reply(shape, results)
    }

    /// Sets the number of parallel reads from the results of a run with this many.
    fn adjust_reads_max(&mut self, reads: usize) {
        if reads == 0 || self.result_bytes == 0 {
            return;
        }
        self.value_bytes = self.result_bytes.div_ceil(reads);
        let fitting = READ_BYTES.min(self.server.reply_share()) / self.value_bytes;
        // A few small values say little about the next ones, so the number grows in steps.
        let grown = self.reads_max.max(4 * reads).min(READS_MAX);
        self.reads_max = fitting.clamp(1, grown);
    }
}

/// Runs the requests in parallel. Once a get lacks memory, the large values of later gets are
/// dropped, because it would wait for them. No other request has the key of such a get. A
/// transaction cannot be repeated, so its values are copied instead.
async fn send_all(requests: Vec<Vec<Operation>>, server: &RedisServer) -> Vec<Answer> {
    let mut sent = Vec::with_capacity(requests.len());
    for operations in requests {
        let get = match &operations[..] {
            [Operation::Get(key)] => Some(key.clone()),
            _ => None,
        };
        sent.push((server.send(request_of(operations)), get));
    }
    let mut answers = Vec::with_capacity(sent.len());
    let mut lacks_memory = false;
    for (reply, get) in sent {
        answers.push(match (reply.await, get) {
            (Err(failure), Some(key)) if failure.lacks_space() => {
                lacks_memory = true;
                Answer::Repeat(key)
            }
            (Ok(reply), Some(key)) if lacks_memory && reply.value_bytes() > SMALL_BYTES_MAX => {
                Answer::Repeat(key)
            }
            (Ok(reply), _) => result_of(reply).map_or_else(Answer::Failed, Answer::Done),
            (Err(failure), _) if may_succeed_alone(&failure) => Answer::Refused(failure),
            (Err(failure), _) => Answer::Failed(server.failure_reply(failure)),
        });
    }
    if lacks_memory {
        for answer in &mut answers {
            if let Answer::Done(result) = answer {
                move_to_buffers(&mut result.results, server);
            }
        }
    }
    answers
}

/// Copies large values, so that they count as buffers of the connection and no longer as reads.
fn move_to_buffers(results: &mut [OperationResult], server: &RedisServer) {
    for result in results {
        if let OperationResult::Value { value, .. } = result
            && value.len() > SMALL_BYTES_MAX
        {
            let space = server.options.unread.buffers.charge(value.len());
            *value = space.attach(value.to_vec().into());
        }
    }
}

fn needs_space(operation: &Operation) -> bool {
    operation.mutation().is_some_and(|mutation| mutation.change != Change::Delete)
}

fn repeated_keys(commands: &[(ShardId, Plan)]) -> BTreeSet<Key> {
    let operations = commands.iter().flat_map(|(_, plan)| &plan.operations);
    let mut keys: Vec<&Key> = operations.map(Operation::key).collect();
    keys.sort_unstable();
    keys.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone()).collect()
}

/// The number of first commands whose transactions surely have memory for their results. With
/// more, the last ones could wait for the memory that the results of the first ones hold.
///
/// A get counts as the largest value, unless an earlier command has set its key.
fn count_fitting(
    commands: &[(ShardId, Plan)],
    needs_order: impl Fn(&Operation) -> bool,
    server: &RedisServer,
) -> usize {
    let value_bytes_max = server.options.value_bytes_max;
    let bytes_max = returned_bytes_max(server.unread.bytes_max());
    let mut lengths = BTreeMap::new();
    let mut bytes = 0;
    for (count, (_, plan)) in commands.iter().enumerate() {
        if !plan.operations.iter().any(&needs_order) {
            continue;
        }
        for operation in &plan.operations {
            if let Some(mutation) = operation.mutation() {
                let length = match &mutation.change {
                    Change::Put { value, .. } if mutation.condition.is_always() => value.len(),
                    _ => value_bytes_max,
                };
                lengths.insert(&mutation.key, length);
            } else if operation.is_get() {
                bytes += lengths.get(operation.key()).unwrap_or(&value_bytes_max);
            }
        }
        if bytes > bytes_max.max(value_bytes_max) {
            return count.max(1);
        }
    }
    commands.len()
}

/// Takes the commands that can run together. Returns the operations of each request, and the place
/// of each command.
fn combine(
    commands: &mut Vec<(ShardId, Plan)>,
    size: &Size,
    server: &RedisServer,
) -> (Vec<Vec<Operation>>, Vec<Place>) {
    let repeated = if size.reads > 0 { repeated_keys(commands) } else { BTreeSet::new() };
    let needs_order = |operation: &Operation| {
        operation.mutation().is_some() || repeated.contains(operation.key())
    };
    let count =
        if size.reads > 0 { count_fitting(commands, needs_order, server) } else { commands.len() };

    let mut requests: Vec<Vec<Operation>> = Vec::with_capacity(count);
    let mut places = Vec::with_capacity(count);
    let mut of_shard = BTreeMap::new();
    for (shard, Plan { operations, shape }) in commands.drain(..count) {
        let is_ordered = operations.iter().any(needs_order);
        let request = if is_ordered {
            *of_shard.entry(shard).or_insert(requests.len())
        } else {
            requests.len()
        };
        let start = requests.get(request).map_or(0, Vec::len);
        let fits_full_disk = size.needs_space && !operations.iter().any(needs_space);
        let has_fallback = is_ordered && (fits_full_disk || size.rewrites > 1);
        let fallback = has_fallback.then(|| operations.clone());
        match requests.get_mut(request) {
            Some(earlier) => earlier.extend(operations),
            None => requests.push(operations),
        }
        places.push(Place { request, operations: start..requests[request].len(), shape, fallback });
    }
    (requests, places)
}

/// A single get or write is cheaper than a transaction.
pub(super) fn request_of(operations: Vec<Operation>) -> Request {
    let operations = match <[Operation; 1]>::try_from(operations) {
        Ok([Operation::Get(key)]) => return Request::Get { key },
        Ok([Operation::Write(mutation)]) => return Request::Write(mutation),
        Ok(head) => head.into(),
        Err(operations) => operations,
    };
    Request::Transaction(Box::new(Transaction::of(operations)))
}
