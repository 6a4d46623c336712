//! Decides when the store writes a checkpoint (docs/decisions/0033-work-of-the-store.md).
//!
//! A checkpoint lets the log purge entries, shortens the next start, and lets compactions free the
//! space of deleted rows. But the store accepts only a limited number of them between two
//! compactions, and compactions fail on a full disk. The last ones are therefore kept for deletes
//! that can free it.

use crate::shards::Shards;
use crate::state_machine::SWEEP_BYTES;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_storage::store::CheckpointAdvice;
use flotilla_types::Instant;
use std::time::Duration;

const FULL_DISK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between checkpoints that only remove deleted rows.
const GARBAGE_INTERVAL: Duration = Duration::from_secs(15);
/// Data that has shrunk by this much is worth a checkpoint.
const GARBAGE_BYTES: u64 = 4 << 20;
/// A start repeats at most this many times `checkpoint_bytes` of work.
const EFFORT_FACTOR: u64 = 16;
/// The number of checkpoints that only a large share of deleted data may use.
const RESERVED: u64 = 128;
/// With `n` checkpoints left, that share is `SHARE / n` of the remaining data. The reserve then
/// lasts until the data has shrunk ten million times.
const SHARE: u64 = 4;

/// The last checkpoint, and the reasons for the next one.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    pub(crate) began_at: Instant,
    pub(crate) is_running: bool,
    /// Entries and rows that the store got since the last checkpoint began.
    pub(crate) applied_bytes: usize,
    pub(crate) advice: CheckpointAdvice,
    /// The work of the apply thread since the last checkpoint.
    pub(crate) effort_bytes: u64,
    /// How far the data is below its peak since the last checkpoint.
    pub(crate) shrunk_bytes: u64,
}

impl Checkpoints {
    pub(crate) fn new(now: Instant) -> Checkpoints {
        Checkpoints {
            began_at: now,
            is_running: false,
            applied_bytes: 0,
            advice: CheckpointAdvice::default(),
            effort_bytes: 0,
            shrunk_bytes: 0,
        }
    }

    fn begin(&mut self, now: Instant) {
        *self = Checkpoints { is_running: true, advice: self.advice, ..Checkpoints::new(now) };
    }

    /// A sweep has deleted rows. They free their space after a checkpoint.
    pub(crate) fn note_swept(&mut self) {
        self.applied_bytes += SWEEP_BYTES;
        self.shrunk_bytes += SWEEP_BYTES as u64;
    }
}

impl Shards {
    pub(in crate::shards) fn begin_checkpoint_if_due(&mut self, cx: &Context, turn: &mut Turn) {
        if self.checkpoints.is_running || !self.is_checkpoint_due(cx) {
            return;
        }
        self.checkpoints.begin(cx.now.instant);
        turn.effects.store.push(StoreJob::Persist);
    }

    /// A small budget can fill within a tick, so this reason does not wait for the next one.
    pub(in crate::shards) fn begin_checkpoint_if_full(&mut self, cx: &Context, turn: &mut Turn) {
        if self.checkpoints.applied_bytes >= cx.config.memory.checkpoint_bytes {
            self.begin_checkpoint_if_due(cx, turn);
        }
    }

    fn is_checkpoint_due(&self, cx: &Context) -> bool {
        // Never rationed: a log that fills the disk would refuse deletes too.
        if self.checkpoints.applied_bytes >= cx.config.memory.checkpoint_bytes {
            return true;
        }
        let Checkpoints { advice, effort_bytes, shrunk_bytes, .. } = self.checkpoints;
        let elapsed = cx.now.instant.saturating_since(self.checkpoints.began_at);
        if let Some(remaining) = advice.remaining {
            return elapsed >= FULL_DISK_INTERVAL
                && shrunk_bytes > self.shrunk_bytes_min(remaining);
        }
        let interval =
            if self.disk.is_low { FULL_DISK_INTERVAL } else { cx.config.persist_interval };
        let has_garbage = shrunk_bytes >= GARBAGE_BYTES || advice.speeds_up_scans;
        effort_bytes / EFFORT_FACTOR >= cx.config.memory.checkpoint_bytes as u64
            || (has_garbage && elapsed >= GARBAGE_INTERVAL)
            || (self.checkpoints.applied_bytes > 0 && elapsed >= interval)
    }

    /// By how much the data must shrink to deserve one of the `remaining` checkpoints.
    fn shrunk_bytes_min(&self, remaining: u64) -> u64 {
        let data_bytes: u64 = self.replicas.values().map(|replica| replica.applied().bytes()).sum();
        let share = data_bytes * SHARE / remaining.max(1);
        if remaining > RESERVED { share.min(GARBAGE_BYTES) } else { share }
    }
}
