//! Decides when the store writes a checkpoint (docs/decisions/0033-work-of-the-store.md).
//!
//! A checkpoint lets the log purge entries, shortens the next start, and lets compactions free the
//! space of deleted rows.

use crate::shards::replication::disk::Disk;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_state_machine::{GroupApplied, SWEEP_BYTES};
use flotilla_storage::store::CheckpointAdvice;
use flotilla_types::Instant;
use std::time::Duration;

/// With a damaged table, a checkpoint that takes longer will never end.
const CHECKPOINT_TIME_MAX: Duration = Duration::from_secs(10);
const FULL_DISK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between checkpoints that only remove deleted rows.
const GARBAGE_INTERVAL: Duration = Duration::from_secs(15);
/// Data that has shrunk by this much is worth a checkpoint.
const GARBAGE_BYTES: u64 = 4 << 20;
/// A start repeats at most this many times `checkpoint_bytes` of work.
const EFFORT_FACTOR: u64 = 16;

/// The last checkpoint, and the reasons for the next one.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    began_at: Instant,
    is_running: bool,
    /// Entries and rows that the store got since the last checkpoint began.
    applied_bytes: usize,
    advice: CheckpointAdvice,
    /// The work of the apply thread since the last checkpoint.
    effort_bytes: u64,
    /// How far the data is below its peak since the last checkpoint.
    shrunk_bytes: u64,
    /// The entries that the log has kept after the last checkpoint.
    kept_bytes: usize,
    /// Whether a copy waits for space, which deleted rows may still take.
    is_space_awaited: bool,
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
            kept_bytes: 0,
            is_space_awaited: false,
        }
    }

    pub(crate) fn begin(&mut self, now: Instant) {
        *self = Checkpoints { is_running: true, advice: self.advice, ..Checkpoints::new(now) };
    }

    pub(crate) fn finish(&mut self) {
        self.is_running = false;
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(crate) fn waits_for_merges(&self) -> bool {
        self.advice.waits_for_merges
    }

    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.is_running && now - self.began_at > CHECKPOINT_TIME_MAX
    }

    /// Whether one runs, or will begin once these entries are applied.
    pub(crate) fn is_expected(&self, unapplied_bytes: usize, cx: &Context) -> bool {
        self.is_running || self.is_full(unapplied_bytes, cx)
    }

    fn is_full(&self, unapplied_bytes: usize, cx: &Context) -> bool {
        let bytes = self.applied_bytes + unapplied_bytes;
        bytes + self.advice.lead_bytes >= cx.config.memory.checkpoint_bytes
    }

    pub(crate) fn handle_advice(&mut self, advice: CheckpointAdvice) {
        self.advice = advice;
    }

    /// The store got entries or rows.
    pub(crate) fn note_applied(&mut self, bytes: usize) {
        self.applied_bytes += bytes;
    }

    /// Counts the work of applied entries, and the data that they have deleted.
    pub(crate) fn note_result(&mut self, result: &GroupApplied, bytes_before: u64) {
        self.effort_bytes += result.effort.bytes;
        self.shrunk_bytes = (self.shrunk_bytes + bytes_before).saturating_sub(result.bytes);
    }

    pub(crate) fn note_kept(&mut self, bytes: usize) {
        self.kept_bytes = bytes;
    }

    pub(crate) fn note_space_awaited(&mut self) {
        self.is_space_awaited = true;
    }

    /// A sweep has deleted rows. They free their space after a checkpoint.
    pub(crate) fn note_swept(&mut self) {
        self.applied_bytes += SWEEP_BYTES;
        self.shrunk_bytes += SWEEP_BYTES as u64;
    }

    pub(crate) fn begin_if_due(&mut self, disk: &Disk, cx: &Context, turn: &mut Turn) {
        if self.is_running || !self.is_due(disk, cx) {
            return;
        }
        self.begin(cx.now.instant);
        turn.effects.store.push(StoreJob::Persist);
    }

    /// A small budget can fill within a tick, so this reason does not wait for the next one.
    pub(crate) fn begin_if_full(&mut self, disk: &Disk, cx: &Context, turn: &mut Turn) {
        if self.is_full(0, cx) {
            self.begin_if_due(disk, cx, turn);
        }
    }

    fn is_due(&self, disk: &Disk, cx: &Context) -> bool {
        if self.is_full(0, cx) {
            return true;
        }
        let Checkpoints { advice, effort_bytes, shrunk_bytes, .. } = *self;
        let elapsed = cx.now.instant.saturating_since(self.began_at);
        let interval = if disk.is_low() { FULL_DISK_INTERVAL } else { cx.config.persist_interval };
        let has_garbage = shrunk_bytes >= GARBAGE_BYTES || advice.speeds_up_scans;
        effort_bytes / EFFORT_FACTOR >= cx.config.memory.checkpoint_bytes as u64
            || (has_garbage && elapsed >= GARBAGE_INTERVAL)
            || (self.is_space_awaited && elapsed >= FULL_DISK_INTERVAL)
            || (!disk.is_full() && self.kept_bytes > disk.kept_bytes_max(cx))
            || (self.applied_bytes > 0 && elapsed >= interval)
    }
}
