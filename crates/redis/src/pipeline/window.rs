//! Limits the commands that run together, so that they and their replies fit into memory.

use crate::Service;
use bytes::Bytes;
use flotilla_commands::Invocation;
use flotilla_types::{Change, Operation, Permit, SMALL_BYTES_MAX, ShardId};

const OPERATIONS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;
/// Operations that may each copy a value of 8 MiB. A transaction allows no more.
const REWRITES_MAX: usize = 32;
/// The number of parallel reads follows the size of recent values, so that their replies need at
/// most about [`READ_BYTES`].
const READS_FIRST: usize = 4;
/// Only gets in batches can be more.
pub(super) const READS_MAX: usize = 64;
const READ_BYTES: usize = 8 << 20;

pub(super) struct Window<'a> {
    service: &'a Service,
    size: Size,
    reads_max: usize,
    /// The average size of a result in the last run with reads. Until then, a cautious guess.
    value_bytes: usize,
}

#[derive(Default)]
struct Size {
    operations: usize,
    bytes: usize,
    reads: usize,
    gets: usize,
    /// By the last bits of the shard.
    rewrites: [u16; 16],
    rewrites_max: usize,
}

/// Whether a command with these operations must run alone.
pub(super) fn is_large(operations: &[Operation]) -> bool {
    let bytes: usize = operations.iter().map(Operation::data_bytes).sum();
    let gets = operations.iter().filter(|operation| operation.is_get()).count();
    bytes > BYTES_MAX || operations.len() > OPERATIONS_MAX || gets > 1
}

impl<'a> Window<'a> {
    pub(super) fn new(service: &'a Service) -> Window<'a> {
        Window {
            service,
            size: Size::default(),
            reads_max: READS_FIRST,
            value_bytes: SMALL_BYTES_MAX,
        }
    }

    pub(super) fn add_operation(&mut self, shard: ShardId, operation: &Operation) {
        self.size.operations += 1;
        self.size.bytes += operation.data_bytes();
        match operation.mutation() {
            None => self.size.reads += 1,
            Some(mutation) if matches!(mutation.change, Change::Edit(_)) => {
                let rewrites = &mut self.size.rewrites[shard.0 as usize % 16];
                *rewrites += 1;
                self.size.rewrites_max = self.size.rewrites_max.max(usize::from(*rewrites));
            }
            Some(_) => {}
        }
        self.size.gets += usize::from(operation.is_get());
    }

    pub(super) fn add_gets(&mut self, count: usize) {
        self.size.operations += count;
        self.size.reads += count;
        self.size.gets += count;
    }

    pub(super) fn add_call(&mut self, Invocation { command, words }: &Invocation) {
        self.size.operations += 1;
        self.size.bytes += words.iter().map(Bytes::len).sum::<usize>();
        self.size.reads += usize::from(command.is_read_only());
    }

    /// For the gets that batches have left out. Their values may be larger than expected.
    pub(super) fn single_gets_max(&self) -> usize {
        if self.service.unread().is_crowded() { 1 } else { READS_MAX }
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    pub(super) fn is_full(&self) -> bool {
        let Size { operations, bytes, reads, gets, rewrites_max, .. } = self.size;
        operations >= OPERATIONS_MAX
            || bytes >= BYTES_MAX
            || reads >= self.reads_max
            || !self.has_memory_for(reads + 1)
            || (reads >= READS_MAX && gets < operations)
            || rewrites_max >= REWRITES_MAX
    }

    /// Small results are never refused. So while memory is short, few of them are read at a time.
    fn has_memory_for(&self, reads: usize) -> bool {
        let bytes = self.uncounted_bytes(reads);
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        !self.service.unread().is_crowded()
            && self.service.settings().unread.buffers.has_space(bytes)
    }

    /// The expected memory of results that are too small to count as unread replies.
    fn uncounted_bytes(&self, reads: usize) -> usize {
        reads * self.value_bytes.min(SMALL_BYTES_MAX)
    }

    /// Counts those results while the commands run.
    pub(super) fn begin_run(&self) -> Option<Permit> {
        let bytes = self.uncounted_bytes(self.size.reads);
        (bytes > SMALL_BYTES_MAX).then(|| self.service.settings().unread.buffers.charge(bytes))
    }

    /// Empties the window, and sets the number of parallel reads from the size of the results.
    pub(super) fn end_run(&mut self, result_bytes: usize) {
        let reads = std::mem::take(&mut self.size).reads;
        if reads == 0 || result_bytes == 0 {
            return;
        }
        self.value_bytes = result_bytes.div_ceil(reads);
        let fitting = READ_BYTES.min(self.service.reply_share()) / self.value_bytes;
        // A few small values say little about the next ones, so the number grows in steps.
        let grown = self.reads_max.max(4 * reads).min(OPERATIONS_MAX);
        self.reads_max = fitting.clamp(1, grown);
    }
}
