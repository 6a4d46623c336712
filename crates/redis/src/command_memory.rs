//! Counts the memory of commands from before they are parsed until their replies (decision 37). A
//! short key needs a hundred times its length on its way through the node.
//!
//! Pipelines never wait for their pool: if it is full, fewer commands run together. If even a
//! single command is too large, it waits in the queue of long commands. Its permit ends before the
//! connection waits for its client, so slow clients cannot stop that queue.

use crate::Service;
use crate::multi::Multi;
use crate::requests::MEMORY_WAIT_MAX;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{Command, Flags};
use flotilla_gateway::{QueuePermit, timeout_at};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{Permit, Pool, PoolId, SMALL_BYTES_MAX, Transaction};
use std::fmt::Display;

/// The memory of an argument besides its content, which was counted when it arrived.
const WORD_BYTES: usize = 64;
/// Up to this length, a command counts as one operation.
const SHORT_WORDS_MAX: usize = 5;
/// A command is long if it needs more than this, and more than an eighth of the pool.
const PIPELINED_BYTES_MAX: usize = 256 << 10;
/// A pipeline reserves in such steps, so that few commands write to the shared count.
const STEP_BYTES: usize = 32 << 10;
/// About so many copies of a value exist on its way into the logs.
const INPUT_COPIES: usize = 6;

/// The memory that a command is about to take.
#[derive(Clone, Copy)]
pub(crate) struct Cost {
    /// Until its reply.
    pub(crate) running_bytes: usize,
    /// Until the end of the transaction.
    pub(crate) held_bytes: usize,
}

/// The running commands of one connection.
pub(crate) struct CommandMemory<'a> {
    service: &'a Service,
    bytes: usize,
    pipeline: Option<Permit>,
    long: Option<QueuePermit<'a>>,
}

impl Cost {
    pub(crate) const SHORT: Cost =
        Cost { running_bytes: Transaction::OPERATION_BYTES, held_bytes: 0 };

    /// The error is the reply to a command with too many keys.
    #[inline]
    pub(crate) fn of(words: &[Bytes], multi: &Multi, service: &Service) -> Result<Cost, Value> {
        if words.len() <= SHORT_WORDS_MAX && !multi.is_open() {
            return Ok(Cost::SHORT);
        }
        let Ok(command) = Command::lookup(words) else { return Ok(Cost::SHORT) };
        let keys = command.keys(words).count();
        let keys_max = service.settings().command_keys_max;
        if keys > keys_max && !command.needs_executor() {
            return Err(too_large(format_args!("the command has {keys} keys"), keys_max));
        }
        if command.has(Flags::EXEC) {
            let running_bytes = multi.cost_in_operations() * Transaction::OPERATION_BYTES;
            return Ok(Cost { running_bytes, held_bytes: 0 });
        }
        let operations = keys.clamp(1, keys_max);
        if multi.is_open() && !command.has(Flags::SKIPS_QUEUE) {
            return Ok(Cost { running_bytes: 0, held_bytes: Multi::bytes_for(operations, words) });
        }
        let is_watch = command.has(Flags::WATCH);
        Ok(Cost {
            running_bytes: operations * Transaction::OPERATION_BYTES + words.len() * WORD_BYTES,
            held_bytes: if is_watch { Multi::bytes_for(operations, words) } else { 0 },
        })
    }
}

impl<'a> CommandMemory<'a> {
    pub(crate) fn new(service: &'a Service) -> CommandMemory<'a> {
        CommandMemory { service, bytes: 0, pipeline: None, long: None }
    }

    /// Returns false if the earlier commands must run first.
    #[inline]
    pub(crate) fn try_add(&mut self, bytes: usize) -> bool {
        (bytes <= PIPELINED_BYTES_MAX || bytes <= self.pool().bytes_max() / 8)
            && self.try_grow(bytes)
    }

    fn pool(&self) -> &'a Pool {
        &self.service.settings().pools[PoolId::Pipelines]
    }

    #[inline]
    fn try_grow(&mut self, bytes: usize) -> bool {
        let total = self.bytes + bytes;
        if total > self.pipeline.as_ref().map_or(SMALL_BYTES_MAX, Permit::bytes) {
            let pool = self.pool();
            // One pipeline leaves half of the pool to others.
            if total > (pool.bytes_max() / 2).max(4 * PIPELINED_BYTES_MAX) {
                return false;
            }
            let permit = self.pipeline.get_or_insert_with(|| pool.charge(0));
            if !permit.resize(total.next_multiple_of(STEP_BYTES)) {
                return false;
            }
        }
        self.bytes = total;
        true
    }

    /// Counts input whose commands stay while its buffer takes the next bytes.
    pub(crate) fn try_keep_input(&mut self, bytes: usize) -> bool {
        self.try_grow(INPUT_COPIES * bytes)
    }

    /// Waits until there is memory for a command.
    pub(crate) async fn add_first(&mut self, bytes: usize) -> Result<(), Failure> {
        assert!(self.bytes == 0 && !self.is_long(), "a connection waits without permits");
        if self.try_add(bytes) {
            return Ok(());
        }
        let node = &*self.service.node;
        let queue = self.service.shared.queue_for(bytes);
        self.long = timeout_at(node, node.now() + MEMORY_WAIT_MAX, queue.reserve(bytes)).await;
        if self.is_long() {
            return Ok(());
        }
        let detail = format!(
            "other commands with many arguments use this node's {} bytes for them: try again \
             later, or raise --request-bytes-max",
            queue.bytes_max()
        );
        Err(Failure::not_applied(FailureReason::Overloaded, detail))
    }

    /// Such a command must run at once.
    pub(crate) fn is_long(&self) -> bool {
        self.long.is_some()
    }

    /// Call this when all commands have their replies.
    pub(crate) fn release(&mut self) {
        self.bytes = 0;
        self.pipeline = None;
        self.long = None;
    }
}

/// The refusal for a limit that follows the budget.
pub(crate) fn too_large(problem: impl Display, limit: impl Display) -> Value {
    Value::error(format_args!(
        "{problem}: the limit is {limit} with this --memory-bytes, so split it into smaller ones"
    ))
}
