//! Everything outside of a pass that its calls can observe.

use crate::Message;
use crate::{KeyList, WantedPage};
use bytes::Bytes;
use flotilla_types::{Instant, Key, LocalRow, PlantedFault, Stored, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The replicas of the node that runs a call, with its clocks and subscribers.
pub trait LocalStore {
    /// `None` if the node has no replica of the key, or cannot read it.
    fn row(&self, key: &Key) -> Option<LocalRow>;

    /// The clock of the key's shard, if the node has a replica of it.
    fn clock(&self, key: &Key) -> Option<Timestamp> {
        self.row(key).map(|row| row.clock)
    }

    /// Blocks the thread until the leaders have returned the rows of the first keys, at least one.
    /// `None` if that fails, or this thread must not wait.
    fn fetch(&self, _keys: &[Key]) -> Option<Vec<Option<Stored>>> {
        None
    }

    fn now(&self) -> Instant;

    /// The CPU time of this thread. Without it, the work that a call charges counts as its time.
    fn cpu_time(&self) -> Option<Duration>;

    /// The number of this node's subscriptions that get the message.
    fn subscribers(&self, _message: &Message) -> u64 {
        0
    }

    fn has_fault(&self, _fault: PlantedFault) -> bool {
        false
    }
}

/// A store without rows and clocks.
pub struct NoReplicas;

impl LocalStore for NoReplicas {
    fn row(&self, _key: &Key) -> Option<LocalRow> {
        None
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn cpu_time(&self) -> Option<Duration> {
        None
    }
}

/// The rows for one run of a call. They may be stale, but each must have been stored once.
pub trait Source {
    fn row(&self, key: &Key) -> Found;

    /// Any copy of the page that `is_valid` accepts.
    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes>;

    /// Whether the call must wait for another call with this key.
    fn is_busy(&self, _key: &Key) -> bool {
        false
    }

    /// False if the writes of the run are dropped.
    fn can_commit(&self) -> bool {
        true
    }

    /// The lists that were fetched for the call.
    fn lists(&self) -> &[Arc<KeyList>] {
        &[]
    }

    /// Whether the run has a thread of its own, and all waits so far have succeeded.
    fn can_wait(&self) -> bool {
        false
    }

    /// Blocks until it has the pages. `round` counts the earlier waits of the same step. After a
    /// bounded number of rounds, no page is missing, or the source can no longer wait.
    fn wait_for(&self, _pages: &BTreeMap<Key, WantedPage>, _step: Step, _round: usize) {}

    fn end_command(&self) {}

    /// Whether a run that has used its time may get more, because no other call waits for it.
    fn has_spare_time(&self) -> bool {
        false
    }
}

/// A part of a call that can run again alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Command,
    /// Of a search within a command.
    Batch,
}

#[derive(Clone, Debug)]
pub enum Found {
    Present(Stored),
    Absent,
    /// The row has to be fetched.
    Unknown,
}

impl From<Option<Stored>> for Found {
    fn from(stored: Option<Stored>) -> Found {
        stored.map_or(Found::Absent, Found::Present)
    }
}
