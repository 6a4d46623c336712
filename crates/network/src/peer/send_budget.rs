//! Limits the queues of all outgoing connections together.
//!
//! A queue may use three quarters of the space that the other queues leave. So a busy link gets
//! most of the budget, and a frozen peer cannot take all of it.
//!
//! One message can be larger than the whole budget. A few connections at a time therefore get an
//! overdraft: for the message that they are writing, and for the next one. The results of one
//! transaction count as one message.

use super::frame::FrameWriter;
use super::unsent::is_long;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::ShardReply;
use flotilla_types::{Transaction, VALUE_BYTES_DEFAULT_MAX};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limit of a queue if the other queues use the whole budget.
const QUEUE_BYTES_MIN: usize = 64 << 10;
/// Further space for urgent messages, however full the other classes have made a queue.
const URGENT_BYTES: usize = 64 << 10;
/// Queues are counted in such steps, so that short ones never write to the shared counter.
const STEP_BYTES: usize = 16 << 10;
/// Enough to send an entry to the followers of a shard with five replicas.
pub(super) const OVERDRAFTS_MAX: usize = 4;

pub(super) struct SendBudget {
    bytes_max: usize,
    charged_bytes: AtomicUsize,
    overdrafts: Arc<Semaphore>,
}

/// The part of the budget that one queue uses. Dropping it frees that part.
pub(super) struct Account {
    budget: Arc<SendBudget>,
    charged_bytes: usize,
    /// The bytes of small messages after the last one that was not urgent, or fewer. This can
    /// exceed the limit, which falls when other queues grow.
    ordinary_bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
}

/// Decides how much of a queue a message may fill. Clients leave space for Raft.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    /// Watches repeat their requests, and one change can cause thousands of replies.
    Watch,
    Client,
    Append,
    /// The values of a transaction. All its shards answer at once, so after a refusal the next try
    /// would fail too. Its coordinator limits their sum.
    Results,
    /// Heartbeats, votes, reports, failures and the results of writes.
    Urgent,
    /// A node sends few snapshots at a time, and limits their chunks. A refusal would restart one.
    Snapshot,
}

impl Class {
    fn of(message: &PeerMessage) -> Class {
        match message {
            PeerMessage::Reply { reply, .. } if !is_long(reply) => Class::Urgent,
            PeerMessage::Reply { reply: Reply::Shard(ShardReply::Watched(_)), .. } => Class::Watch,
            PeerMessage::Reply { reply, .. } if has_results(reply) => Class::Results,
            PeerMessage::Reply { .. }
            | PeerMessage::Forward(_)
            | PeerMessage::Scan(_)
            | PeerMessage::RelayedScan(_)
            | PeerMessage::ScanPart { answer: Ok(_), .. } => Class::Client,
            PeerMessage::Raft { message, .. } if message.entry_count() > 0 => Class::Append,
            PeerMessage::SnapshotChunk { .. } => Class::Snapshot,
            _ => Class::Urgent,
        }
    }
}

fn has_results(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Transaction(_) | Reply::Shard(ShardReply::Prepared(_) | ShardReply::Read { .. })
    )
}

impl SendBudget {
    pub(super) fn new(bytes_max: usize) -> SendBudget {
        let overdrafts = Arc::new(Semaphore::new(OVERDRAFTS_MAX));
        SendBudget { bytes_max, charged_bytes: AtomicUsize::new(0), overdrafts }
    }

    /// With the default division of memory, this covers the results that a coordinator allows.
    fn result_bytes_max(&self) -> usize {
        (self.bytes_max / 4)
            .saturating_mul(9)
            .clamp(VALUE_BYTES_DEFAULT_MAX, Transaction::RESULT_BYTES_MAX)
    }
}

impl Account {
    pub(super) fn new(budget: &Arc<SendBudget>) -> Account {
        Account { budget: Arc::clone(budget), charged_bytes: 0, ordinary_bytes: 0, overdraft: None }
    }

    /// Queues a message if there is space for it.
    pub(super) fn try_push(&mut self, frames: &mut FrameWriter, message: &PeerMessage) -> bool {
        let class = Class::of(message);
        if !self.admit(frames, message, class) {
            return false;
        }
        let bytes_before = frames.whole_bytes();
        frames.push(message);
        if class != Class::Urgent && frames.whole_bytes() > bytes_before {
            self.ordinary_bytes = frames.whole_bytes();
        }
        self.settle(frames);
        true
    }

    /// Call this after the queue has changed.
    pub(super) fn settle(&mut self, frames: &FrameWriter) {
        let limit = self.limit();
        if frames.parts_bytes() <= parts_share(limit) {
            self.overdraft = None;
        }
        self.ordinary_bytes = self.ordinary_bytes.min(frames.whole_bytes());
        // An overdraft is not charged, because it would leave no space for the other queues.
        let charge_max = limit.max(self.charged_bytes);
        let bytes = frames.pending_bytes().min(charge_max) / STEP_BYTES * STEP_BYTES;
        if bytes > self.charged_bytes {
            self.budget.charged_bytes.fetch_add(bytes - self.charged_bytes, Relaxed);
        } else if bytes < self.charged_bytes {
            self.budget.charged_bytes.fetch_sub(self.charged_bytes - bytes, Relaxed);
        }
        self.charged_bytes = bytes;
    }

    fn limit(&self) -> usize {
        let of_others = self.budget.charged_bytes.load(Relaxed) - self.charged_bytes;
        let available = self.budget.bytes_max.saturating_sub(of_others);
        (available / 4 * 3).max(QUEUE_BYTES_MIN)
    }

    fn admit(&mut self, frames: &FrameWriter, message: &PeerMessage, class: Class) -> bool {
        let limit = self.limit();
        let is_in_parts = frames.goes_in_parts(message);
        let share = if is_in_parts { parts_share(limit) } else { limit - parts_share(limit) };
        let bytes_max = match class {
            Class::Watch => share / 8 * 3,
            Class::Results if is_in_parts => share.max(self.budget.result_bytes_max()),
            Class::Client | Class::Results => share / 4 * 3,
            Class::Append => share,
            Class::Urgent => share.max(self.ordinary_bytes) + URGENT_BYTES,
            Class::Snapshot => return true,
        };
        if !is_in_parts {
            return frames.whole_bytes() < bytes_max;
        }
        if frames.parts_bytes_competing_with(message) >= bytes_max {
            return false;
        }
        frames.parts_bytes() + message.encoded_bytes_about() <= share || self.take_overdraft()
    }

    fn take_overdraft(&mut self) -> bool {
        if self.overdraft.is_none() {
            self.overdraft = Arc::clone(&self.budget.overdrafts).try_acquire_owned().ok();
        }
        self.overdraft.is_some()
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.charged_bytes.fetch_sub(self.charged_bytes, Relaxed);
    }
}

/// The space for large messages, which are sent in parts. The rest of a queue is for small ones.
fn parts_share(limit: usize) -> usize {
    limit / 4 * 3
}
