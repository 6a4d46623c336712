//! Runs consecutive commands of a connection together, if each concerns one shard.
//!
//! The writes to a shard become one transaction, which keeps their order. A read joins it if
//! another command has its key. All other reads run on their own. Different shards run in parallel.
//! If a full disk refuses a transaction, its reads and deletes run one by one.

use super::RedisServer;
use super::requests::{DISK_FULL, result_of};
use super::stream::{Stream, StreamError};
use flotilla_api::redis::{Call, Plan, Protocol, Shape, Value};
use flotilla_node::protocol::keyspace::SlotMap;
use flotilla_node::{RETURNED_BYTES_MAX, Request};
use flotilla_types::{Change, Key, Operation, OperationResult, ShardId, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

const OPERATIONS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// Operations that may each copy a value of 8 MiB. A transaction allows no more.
const REWRITES_MAX: usize = 32;
/// The number of parallel reads follows the size of recent values, so that their replies need about
/// [`READ_BYTES`].
const READS_FIRST: usize = 4;
const READS_MAX: usize = 64;
const READ_BYTES: usize = 8 << 20;

pub(super) struct Pipeline<'a> {
    server: &'a RedisServer,
    commands: Vec<(ShardId, Plan)>,
    /// As of the first command. If it changed in between, two commands with the same key could run
    /// in parallel.
    slots: Arc<SlotMap>,
    size: Size,
    reads_max: usize,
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
    /// Its operations, if they may succeed alone on a full disk.
    fallback: Option<Vec<Operation>>,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(server: &'a RedisServer) -> Pipeline<'a> {
        Pipeline {
            server,
            commands: Vec::new(),
            slots: server.node.slots(),
            size: Size::default(),
            reads_max: READS_FIRST,
        }
    }

    /// Returns a call that must run alone, after the earlier ones.
    pub(super) fn add(&mut self, call: Call) -> Option<Call> {
        let Call::Keys(plan) = call else { return Some(call) };
        if self.commands.is_empty() {
            self.slots = self.server.node.slots();
        }
        let operations = &plan.operations;
        let (shard, bytes) = (
            self.slots.shard_of(operations[0].key()),
            operations.iter().map(Operation::data_bytes).sum::<usize>(),
        );
        let gets = operations.iter().filter(|operation| operation.is_get()).count();
        let is_large = bytes > BYTES_MAX || operations.len() > OPERATIONS_MAX || gets > 1;
        if is_large
            || operations[1..].iter().any(|operation| self.slots.shard_of(operation.key()) != shard)
        {
            return Some(Call::Keys(plan));
        }
        let of_shard = &mut self.size.gets[shard.0 as usize % 32];
        *of_shard += gets as u8;
        self.size.gets_max = self.size.gets_max.max((*of_shard).into());
        self.size.needs_space |= needs_space(operations);
        self.size.bytes += bytes;
        self.size.operations += operations.len();
        self.size.reads +=
            operations.iter().filter(|operation| operation.mutation().is_none()).count();
        self.size.rewrites += operations
            .iter()
            .filter_map(Operation::mutation)
            .filter(|mutation| matches!(mutation.change, Change::Edit(_)))
            .count();
        self.commands.push((shard, plan));
        None
    }

    pub(super) fn is_full(&self) -> bool {
        let Size { operations, bytes, reads, rewrites, gets_max, .. } = self.size;
        operations >= OPERATIONS_MAX
            || bytes >= BYTES_MAX
            || reads >= self.reads_max
            || rewrites >= REWRITES_MAX
            || (gets_max + 1) * self.server.options.value_bytes_max > Transaction::RESULT_BYTES_MAX
    }

    /// Runs the commands, and appends their replies.
    pub(super) async fn run(
        &mut self,
        protocol: Protocol,
        stream: &mut Stream<'_>,
    ) -> Result<(), StreamError> {
        if self.commands.is_empty() {
            return Ok(());
        }
        let (server, began, size, mut read) =
            (self.server, Instant::now(), std::mem::take(&mut self.size), 1);
        let mut reply = |shape: Shape, results: &[OperationResult]| {
            read += results.iter().map(OperationResult::bytes).sum::<usize>();
            shape.reply(results)
        };
        if self.commands.len() == 1
            && let Some((_, Plan { operations, shape })) = self.commands.pop()
        {
            let result = server.request(request_of(operations)).await.and_then(result_of);
            let value = result.map_or_else(|error| error, |result| reply(shape, &result.results));
            stream.replies.push(value, protocol);
        }
        while !self.commands.is_empty() {
            let (requests, places) = combine(
                &mut self.commands,
                &size,
                RETURNED_BYTES_MAX / server.options.value_bytes_max,
            );
            let replies: Vec<_> = requests
                .into_iter()
                .map(|operations| server.request(request_of(operations)))
                .collect();
            let mut results = Vec::with_capacity(replies.len());
            for reply in replies {
                results.push(reply.await.and_then(result_of));
            }
            for Place { request, operations, shape, fallback } in places {
                let value = match (&mut results[request], fallback) {
                    (Ok(result), _) => {
                        let own = &mut result.results[operations];
                        let value = reply(shape, own);
                        // Its values are freed as soon as they are encoded.
                        own.fill(OperationResult::Absent);
                        value
                    }
                    (Err(Value::Error(error)), Some(operations))
                        if error.starts_with(DISK_FULL) =>
                    {
                        let result =
                            server.request(request_of(operations)).await.and_then(result_of);
                        result.map_or_else(|error| error, |result| reply(shape, &result.results))
                    }
                    (Err(error), _) => error.clone(),
                };
                stream.replies.push(value, protocol);
            }
            if !self.commands.is_empty() {
                // Otherwise its own replies could take the space of the remaining commands.
                stream.make_room().await?;
            }
        }
        if size.reads > 0 && read > 1 {
            self.reads_max = (READ_BYTES * size.reads / read)
                .clamp(1, READS_MAX.min(self.reads_max.max(4 * size.reads)));
        }
        server.metrics.durations.record(began.elapsed());
        Ok(())
    }
}

fn needs_space(operations: &[Operation]) -> bool {
    operations
        .iter()
        .filter_map(Operation::mutation)
        .any(|mutation| mutation.change != Change::Delete)
}

/// Takes the commands that can run together. Returns the operations of each request, and the place
/// of each command.
///
/// With more than `gets_max` gets in transactions, the last ones could wait for the memory that the
/// results of the first ones hold.
fn combine(
    commands: &mut Vec<(ShardId, Plan)>,
    size: &Size,
    gets_max: usize,
) -> (Vec<Vec<Operation>>, Vec<Place>) {
    let has_reads = size.reads > 0;
    let mut keys: Vec<&Key> = commands
        .iter()
        .filter(|_| has_reads)
        .flat_map(|(_, plan)| &plan.operations)
        .map(Operation::key)
        .collect();
    keys.sort_unstable();
    let repeated: BTreeSet<Key> =
        keys.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone()).collect();
    let (mut requests, mut of_shard) =
        (Vec::<Vec<Operation>>::with_capacity(commands.len()), BTreeMap::new());
    let is_ordered = |operations: &[Operation]| {
        !has_reads
            || operations.iter().any(|operation| {
                operation.mutation().is_some() || repeated.contains(operation.key())
            })
    };
    let has_joined_get = |(_, (_, plan)): &(usize, &(ShardId, Plan))| {
        plan.operations.iter().any(Operation::is_get) && is_ordered(&plan.operations)
    };
    let count = commands
        .iter()
        .enumerate()
        .filter(has_joined_get)
        .nth(gets_max.max(1))
        .map_or(commands.len(), |(at, _)| at);
    let place = |(shard, Plan { operations, shape }): (ShardId, Plan)| {
        let is_ordered = is_ordered(&operations);
        let request = if is_ordered {
            *of_shard.entry(shard).or_insert(requests.len())
        } else {
            requests.len()
        };
        let start = requests.get(request).map_or(0, Vec::len);
        let fallback = (is_ordered && size.needs_space && !needs_space(&operations))
            .then(|| operations.clone());
        match requests.get_mut(request) {
            Some(earlier) => earlier.extend(operations),
            None => requests.push(operations),
        }
        Place { request, operations: start..requests[request].len(), shape, fallback }
    };
    let places = commands.drain(..count).map(place).collect();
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
