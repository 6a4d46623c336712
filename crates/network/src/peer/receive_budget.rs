//! Limits the memory of all incoming connections together. A connection that must wait stops
//! reading, and TCP then slows its peer down. No message is dropped.

use flotilla_types::VALUE_BYTES_DEFAULT_MAX;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicUsize,
    Ordering::{Relaxed, SeqCst},
};
use std::time::Duration;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

/// More messages would only make a turn of the loop longer.
const TURN_BYTES_MAX: usize = 4 << 20;
/// In a cluster of three nodes, no main connection waits for the other one.
const PERMITS_MIN: usize = 2;
const PERMITS_MAX: usize = 1024;
/// Heartbeats wait behind a large message. So a frozen or slow peer must not hold up the others
/// for longer, although its message then takes additional memory.
pub(super) const PERMIT_TIME: Duration = Duration::from_millis(200);

pub(super) struct ReceiveBudget {
    /// Messages that were passed to the loop since its last turn.
    turn_bytes: AtomicUsize,
    turn_bytes_max: usize,
    turn_ended: Notify,
    permits: Arc<Semaphore>,
    buffer_bytes: AtomicUsize,
}

/// The right to assemble a large message. It ends when it is dropped, or after [`PERMIT_TIME`].
pub(super) struct Permit {
    _holder: JoinSet<()>,
}

impl ReceiveBudget {
    pub(super) fn new(bytes_max: usize) -> ReceiveBudget {
        let permits = (bytes_max / VALUE_BYTES_DEFAULT_MAX).clamp(PERMITS_MIN, PERMITS_MAX);
        ReceiveBudget {
            turn_bytes: AtomicUsize::new(0),
            turn_bytes_max: (bytes_max / 2).min(TURN_BYTES_MAX),
            turn_ended: Notify::new(),
            permits: Arc::new(Semaphore::new(permits)),
            buffer_bytes: AtomicUsize::new(0),
        }
    }

    /// Counts messages before they are passed to the loop. If its turn is full, the caller awaits
    /// the result afterwards. So each connection gets at least one read into each turn.
    pub(super) fn add_to_turn(&self, bytes: usize) -> Option<Notified<'_>> {
        // Created first, so that it cannot miss the end of the turn that counts these bytes.
        let turn_ended = self.turn_ended.notified();
        let total = self.turn_bytes.fetch_add(bytes, SeqCst) + bytes;
        (total > self.turn_bytes_max).then_some(turn_ended)
    }

    pub(super) fn end_turn(&self) {
        if self.turn_bytes.swap(0, SeqCst) > self.turn_bytes_max {
            self.turn_ended.notify_waiters();
        }
    }

    /// Connections get permits in the order of their calls.
    pub(super) async fn permit(&self) -> Permit {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let mut holder = JoinSet::new();
        holder.spawn(async move {
            tokio::time::sleep(PERMIT_TIME).await;
            drop(permit);
        });
        Permit { _holder: holder }
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer_bytes.load(Relaxed)
    }

    /// Records the memory of one connection. `counted` is its previous value.
    pub(super) fn count_buffer(&self, counted: &mut usize, bytes: usize) {
        if *counted != bytes {
            self.buffer_bytes.fetch_add(bytes, Relaxed);
            self.buffer_bytes.fetch_sub(*counted, Relaxed);
            *counted = bytes;
        }
    }
}
