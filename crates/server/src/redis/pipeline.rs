//! Runs consecutive commands of a connection together, if each concerns one shard.
//!
//! The writes to a shard become one transaction, which keeps their order. A read joins it if another command has its key. All
//! other reads run on their own. Different shards run in parallel.

use super::{RedisServer, result_of};
use flotilla_api::redis::{Call, Plan, Protocol, Shape, Value};
use flotilla_node::Request;
use flotilla_node::keyspace::SlotMap;
use flotilla_types::{Change, Key, Operation, OperationResult, ShardId, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

const OPERATIONS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// Operations that may each copy a value of 8 MiB. A transaction allows no more.
const REWRITES_MAX: usize = 32;
/// The number of parallel reads follows the size of recent values, so that their replies need about [`READ_BYTES`].
const READS_FIRST: usize = 4;
const READS_MAX: usize = 64;
const READ_BYTES: usize = 8 << 20;

pub(super) struct Pipeline<'a> {
    server: &'a RedisServer,
    commands: Vec<(ShardId, Plan)>,
    /// As of the first command. If it changed in between, two commands with the same key could run in parallel.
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
    /// By the last bits of the shard. All values of a transaction must fit into its results.
    gets: [u8; 32],
    gets_max: usize,
}

/// The request of a command, the positions of its operations there, and the shape of its reply.
type Place = (usize, Range<usize>, Shape);

impl<'a> Pipeline<'a> {
    pub(super) fn new(server: &'a RedisServer) -> Pipeline<'a> {
        Pipeline { server, commands: Vec::new(), slots: server.slots(), size: Size::default(), reads_max: READS_FIRST }
    }

    /// Returns a call that must run alone, after the earlier ones.
    pub(super) fn add(&mut self, call: Call) -> Option<Call> {
        let Call::Keys(plan) = call else { return Some(call) };
        if self.commands.is_empty() {
            self.slots = self.server.slots();
        }
        let operations = &plan.operations;
        let (shard, bytes) = (self.slots.shard_of(operations[0].key()), operations.iter().map(Operation::data_bytes).sum::<usize>());
        let gets = operations.iter().filter(|operation| operation.is_get()).count();
        let is_large = bytes > BYTES_MAX || operations.len() > OPERATIONS_MAX || gets > 1;
        if is_large || operations[1..].iter().any(|operation| self.slots.shard_of(operation.key()) != shard) {
            return Some(Call::Keys(plan));
        }
        let of_shard = &mut self.size.gets[shard.0 as usize % 32];
        *of_shard += gets as u8;
        self.size.gets_max = self.size.gets_max.max((*of_shard).into());
        self.size.bytes += bytes;
        self.size.operations += operations.len();
        self.size.reads += operations.iter().filter(|operation| operation.mutation().is_none()).count();
        self.size.rewrites +=
            operations.iter().filter_map(Operation::mutation).filter(|mutation| matches!(mutation.change, Change::Edit(_))).count();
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
    pub(super) async fn run(&mut self, protocol: Protocol, out: &mut Vec<u8>) {
        if self.commands.is_empty() {
            return;
        }
        let (server, began, size, mut read) = (self.server, Instant::now(), std::mem::take(&mut self.size), 1);
        let mut reply = |shape: Shape, results: &[OperationResult]| {
            read += results.iter().map(OperationResult::bytes).sum::<usize>();
            shape.reply(results)
        };
        if self.commands.len() == 1
            && let Some((_, Plan { operations, shape })) = self.commands.pop()
        {
            let result = server.request(request_of(operations)).await.and_then(result_of);
            result.map_or_else(|error| error, |result| reply(shape, &result.results)).write(protocol, out);
        } else {
            let (requests, places) = combine(std::mem::take(&mut self.commands), size.reads > 0);
            let replies: Vec<_> = requests.into_iter().map(|operations| server.request(request_of(operations))).collect();
            let mut results = Vec::with_capacity(replies.len());
            for reply in replies {
                results.push(reply.await.and_then(result_of));
            }
            for (request, range, shape) in places {
                results[request].as_ref().map_or_else(Value::clone, |result| reply(shape, &result.results[range])).write(protocol, out);
            }
        }
        if size.reads > 0 && read > 1 {
            self.reads_max = (READ_BYTES * size.reads / read).clamp(1, READS_MAX.min(self.reads_max.max(4 * size.reads)));
        }
        server.options.redis.durations.record(began.elapsed());
    }
}

/// Returns the operations of each request, and the place of each command.
fn combine(commands: Vec<(ShardId, Plan)>, has_reads: bool) -> (Vec<Vec<Operation>>, Vec<Place>) {
    let mut keys: Vec<&Key> = commands.iter().filter(|_| has_reads).flat_map(|(_, plan)| &plan.operations).map(Operation::key).collect();
    keys.sort_unstable();
    let repeated: BTreeSet<Key> = keys.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone()).collect();
    let (mut requests, mut of_shard) = (Vec::<Vec<Operation>>::with_capacity(commands.len()), BTreeMap::new());
    let place = |(shard, Plan { operations, shape }): (ShardId, Plan)| {
        let is_ordered =
            !has_reads || operations.iter().any(|operation| operation.mutation().is_some() || repeated.contains(operation.key()));
        let request = if is_ordered { *of_shard.entry(shard).or_insert(requests.len()) } else { requests.len() };
        let start = requests.get(request).map_or(0, Vec::len);
        match requests.get_mut(request) {
            Some(earlier) => earlier.extend(operations),
            None => requests.push(operations),
        }
        (request, start..requests[request].len(), shape)
    };
    let places = commands.into_iter().map(place).collect();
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
