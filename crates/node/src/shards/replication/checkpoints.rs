//! Decides when the store writes a checkpoint (docs/decisions/0033-work-of-the-store.md).
//!
//! A checkpoint lets the log purge entries, shortens the next start, and lets merges free the space
//! of deleted rows. But the store accepts only a limited number of them between two merges, and
//! merges fail on a full disk. The last ones are therefore kept for deletes that can free it.

use crate::shards::Shards;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_storage::store::CheckpointAdvice;
use std::time::Duration;

const FULL_DISK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between checkpoints that only remove deleted rows.
const GARBAGE_INTERVAL: Duration = Duration::from_secs(15);
/// Data that has shrunk by this much is worth a checkpoint.
const GARBAGE_BYTES: u64 = 4 << 20;
/// A start repeats at most this many times `persist_bytes` of work.
const EFFORT_FACTOR: u64 = 16;
/// The number of checkpoints that only a large share of deleted data may use.
const RESERVED: u64 = 128;
/// With `n` checkpoints left, that share is `SHARE / n` of the remaining data. The reserve then
/// lasts until the data has shrunk ten million times.
const SHARE: u64 = 4;

/// The reasons for a checkpoint, other than the size of the log.
#[derive(Debug, Default)]
pub(crate) struct CheckpointNeeds {
    pub(crate) advice: CheckpointAdvice,
    /// The work of the apply thread since the last checkpoint.
    pub(crate) effort_bytes: u64,
    /// How far the data is below its peak since the last checkpoint.
    pub(crate) shrunk_bytes: u64,
}

impl Shards {
    pub(in crate::shards) fn persist(&mut self, cx: &Context, turn: &mut Turn) {
        if self.persisting || !self.is_checkpoint_due(cx) {
            return;
        }
        self.persisting = true;
        self.applied_bytes = 0;
        self.checkpoint_needs.effort_bytes = 0;
        self.checkpoint_needs.shrunk_bytes = 0;
        self.last_persist = cx.now.instant;
        turn.effects.store.push(StoreJob::Persist);
    }

    fn is_checkpoint_due(&self, cx: &Context) -> bool {
        // Never rationed: a log that fills the disk would refuse deletes too.
        if self.applied_bytes >= cx.config.persist_bytes {
            return true;
        }
        let CheckpointNeeds { advice, effort_bytes, shrunk_bytes } = self.checkpoint_needs;
        let elapsed = cx.now.instant.saturating_since(self.last_persist);
        if let Some(remaining) = advice.remaining {
            return elapsed >= FULL_DISK_INTERVAL
                && shrunk_bytes > self.shrunk_bytes_min(remaining);
        }
        let interval =
            if self.disk_is_low { FULL_DISK_INTERVAL } else { cx.config.persist_interval };
        let has_garbage = shrunk_bytes >= GARBAGE_BYTES || advice.speeds_up_scans;
        effort_bytes / EFFORT_FACTOR >= cx.config.persist_bytes as u64
            || (has_garbage && elapsed >= GARBAGE_INTERVAL)
            || (self.applied_bytes > 0 && elapsed >= interval)
    }

    /// By how much the data must shrink to deserve one of the `remaining` checkpoints.
    fn shrunk_bytes_min(&self, remaining: u64) -> u64 {
        let data_bytes: u64 = self.replicas.values().map(|replica| replica.bytes).sum();
        let share = data_bytes * SHARE / remaining.max(1);
        if remaining > RESERVED { share.min(GARBAGE_BYTES) } else { share }
    }
}
