//! The steps of a restore in one shard. Each names the state that it expects, so repeated and late
//! ones have no effect.

use super::counts::KeyCount;
use super::watch::{KeyChange, Mark, Position};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Timestamp, Version};

/// The last restore of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RestoreState {
    pub backup: u64,
    /// Distinguishes restores of the same backup.
    pub began: Timestamp,
    /// The last block with keys of this shard that is loaded.
    pub block: u64,
    /// The restore point. Until it is set, the shard is closed to clients.
    pub point: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum RestoreStep {
    /// Closes an empty shard.
    Start {
        expected: Position,
        state: RestoreState,
    },
    /// Opens it again, because another shard is not empty.
    Cancel {
        expected: RestoreState,
    },
    Load {
        expected: RestoreState,
        block: u64,
        changes: Vec<KeyChange>,
    },
    /// Opens the shard. Later writes get versions above `version`.
    Finish {
        expected: RestoreState,
        point: Timestamp,
        version: Version,
    },
}

/// A shard at one moment.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ShardState {
    pub position: Position,
    /// The start of the leader's history.
    pub oldest: Position,
    pub clock: Timestamp,
    pub marks: Vec<Mark>,
    pub keys: KeyCount,
    pub has_locks: bool,
    pub is_migrating: bool,
    /// Whether `keys` may include foreign rows.
    pub is_uncounted: bool,
    pub restore: Option<RestoreState>,
}

impl RestoreState {
    pub fn is_closed(self) -> bool {
        self.point.is_none()
    }
}
