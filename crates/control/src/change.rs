//! Applied commands, in the form in which nodes pass them on to update their copies of the control
//! state (docs/internals/formats.md, "Control commands and control rows").

use crate::command::ControlCommand;
use crate::row::RowKey;
use crate::state::ControlState;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const FORMAT: u8 = 1;

/// A command that raised the epoch of the control state by one.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ControlChange {
    pub epoch_before: u64,
    pub command: ControlCommand,
    /// The hash of the changed rows after the command.
    pub hash: u64,
}

/// The epoch of a node's control state, and the last changes that led to it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ControlChanges {
    pub epoch: u64,
    /// The oldest first. Without changes, the message only announces the epoch.
    pub changes: Vec<ControlChange>,
}

impl ControlChanges {
    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    pub fn decode(bytes: Bytes) -> Result<ControlChanges, DecodeError> {
        decode_with_format(FORMAT, "control changes", bytes)
    }

    /// For the planted bug `ControlChangeSkipped`.
    pub fn plant_skipped_gap(&self, control: &mut ControlState) {
        let start = self.changes.first().map_or(self.epoch, |first| first.epoch_before);
        control.epoch = control.epoch.max(start);
    }
}

impl ControlState {
    /// Describes the command that was just applied and changed `rows`. `None`: it changed nothing,
    /// or it is a recovery, after which nodes need a full copy.
    pub fn change_of(&self, command: ControlCommand, rows: &[RowKey]) -> Option<ControlChange> {
        if rows.is_empty() || matches!(command, ControlCommand::Recover(_)) {
            return None;
        }
        let hash = self.hash_rows(&command, rows);
        Some(ControlChange { epoch_before: self.epoch - 1, command, hash })
    }

    /// The state after the changes. `None`: a hash does not match.
    pub fn after(&self, changes: &[ControlChange]) -> Option<ControlState> {
        let mut next = self.clone();
        let matches = changes.iter().all(|change| next.replay(change));
        matches.then_some(next)
    }

    /// Applies changes of single groups in place, and returns true. If a hash does not match, it
    /// undoes all of them.
    #[must_use]
    pub fn replay_on_groups(&mut self, changes: &[ControlChange]) -> bool {
        let ControlState { epoch, next_replica, .. } = *self;
        let save = |change: &ControlChange| {
            let group = change.command.group().expect("the caller has checked the commands");
            Some((group, self.groups.get(&group)?.clone()))
        };
        let records: Vec<_> = changes.iter().filter_map(save).collect();
        let matches = changes.iter().all(|change| self.replay(change));
        if !matches {
            self.epoch = epoch;
            self.next_replica = next_replica;
            self.groups.extend(records);
        }
        matches
    }

    /// Applies a change, and returns whether the result is the same as in the control group.
    fn replay(&mut self, change: &ControlChange) -> bool {
        if change.epoch_before != self.epoch {
            return false;
        }
        let rows = self.apply(&change.command).rows;
        !rows.is_empty() && self.hash_rows(&change.command, &rows) == change.hash
    }

    fn hash_rows(&self, command: &ControlCommand, rows: &[RowKey]) -> u64 {
        let encode = |row: &RowKey| match row {
            // The header grows with the shards, but the frequent commands change only its counters.
            RowKey::Header if command.group().is_some() => {
                encode_with_format(FORMAT, &(self.cluster, self.epoch, self.next_replica))
            }
            _ => self.encode_row(*row).unwrap_or_default(),
        };
        rows.iter().fold(0, |hash, row| xxh3_64_with_seed(&encode(row), hash))
    }
}
