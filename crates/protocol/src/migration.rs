//! A migration moves slots from one shard, the source, to another, the target (decision 28).
//!
//! ```text
//! source:  Idle -Begin-> Sending -Release-> Released -Clean-> Cleaning -Load..-> Idle
//! target:  Idle -Begin-> Receiving -Load..-> Idle
//! ```
//!
//! After a recovery, or if it is damaged, the target may `Abort`. The migration then gets a new
//! number, and both shards `Undo` their steps.

use super::counts::Size;
use super::restore::RestoreState;
use super::watch::{KeyChange, Listed, Position};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Key, KeyHead, RequestId, ShardId, Slots, Timestamp, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Migration {
    /// The epoch of the control state that planned it.
    pub number: u64,
    pub source: ShardId,
    pub target: ShardId,
    /// The source's last slots, or all of them.
    pub slots: Slots,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Phase {
    /// The shard has no foreign rows.
    #[default]
    Idle,
    Sending(Migration),
    /// The moving rows stay until the control group has assigned their slots.
    Released(Migration),
    Receiving(Migration, Copied),
    /// Foreign rows up to this key are deleted.
    Cleaning(Option<Key>),
    /// The target will never open under this number.
    Aborted(Migration),
}

/// The target has the listed keys as of the source's position, or newer.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Copied {
    pub listed: Listed,
    pub position: Position,
    /// It has all earlier results of idempotent requests.
    pub results_from: Timestamp,
}

/// Repeated and late steps have no effect.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MigrationStep {
    Begin {
        migration: Migration,
        /// The slots of the shard, by the control state.
        owned: Slots,
    },
    Release {
        number: u64,
        /// The size of the slots when the source began.
        size: Size,
        /// The target's position. The release gets a later one, so watches can take theirs along.
        position: Position,
    },
    /// The control group has assigned the slots to the target.
    Clean {
        number: u64,
    },
    Load(Box<Page>),
    /// The target has aborted this migration, and the control group has given it a new number.
    Undo {
        number: u64,
        owned: Slots,
        /// Above all versions that a lost target may have used.
        version: Version,
    },
    /// The target will never open under this number.
    Abort {
        migration: Migration,
        /// The source's position.
        position: Position,
    },
    /// Like `Release`, unless the source has more voters than its target.
    CheckedRelease {
        number: u64,
        size: Size,
        position: Position,
        target_voters: u32,
    },
}

/// Asks for the page that follows a state: at the source while receiving, at the shard itself while
/// cleaning. With [`Phase::Aborted`], a damaged target asks the source whether it must abort.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PageRequest {
    pub serial: u64,
    pub phase: Phase,
    /// For rows that are not listed yet.
    pub bytes_max: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Page {
    pub serial: u64,
    pub changes: Vec<KeyChange>,
    /// Rows of the table of idempotent requests.
    pub results: Vec<(RequestId, Bytes)>,
    pub end: PageEnd,
}

/// The state after a page.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum PageEnd {
    Copied(Copied, Pace),
    /// The source has released the slots, and nothing is missing.
    Open {
        position: Position,
        clock: Timestamp,
        restore: Option<RestoreState>,
        is_recovered: bool,
    },
    /// The source's history lacks changes. The target deletes its rows and begins again.
    Restart,
    /// Deletes foreign rows up to a key, or the last ones. With their heads, the replicas need not
    /// read them.
    Cleaned(Vec<(Key, KeyHead)>, Option<Key>),
    /// The source is at this position, and wants its slots back.
    Abort(Position),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Pace {
    /// Rows are missing.
    Steady,
    /// Changes pile up, or clients wait.
    Urgent,
    /// The target has all rows exactly as of its position, so it can ask for the release.
    CaughtUp { growth: Size, voters: u32 },
}

/// Slots have left a shard. Their later changes are in the target's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Departure {
    pub position: Position,
    pub slots: Slots,
    pub target: ShardId,
}

impl MigrationStep {
    pub fn aborts(&self) -> bool {
        matches!(self, MigrationStep::Undo { .. } | MigrationStep::Abort { .. })
    }
}

impl Page {
    pub fn bytes(&self) -> usize {
        if let PageEnd::Cleaned(rows, _) = &self.end {
            return rows.iter().map(|(key, _)| key.as_bytes().len() + size_of::<KeyHead>()).sum();
        }
        let changes: usize = self.changes.iter().map(KeyChange::bytes).sum();
        let results = self.results.iter().map(|(_, row)| size_of::<RequestId>() + 4 + row.len());
        changes + results.sum::<usize>()
    }
}
