//! The slots that a shard serves, and its progress in a migration.

use super::counts::Size;
use super::migration::{Migration, Phase};
use super::watch::Position;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Key, Slots};

/// The part of a shard's state that says which slots it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Ownership {
    /// `None` until its first migration: it has those of a new cluster.
    pub slots: Option<Slots>,
    /// Migrations up to this number cannot begin any more.
    pub number: u64,
    /// The last migration whose source is known to have released the slots.
    pub released: u64,
    /// Counts the steps. A page fits only the state that it was read for.
    pub serial: u64,
    pub phase: Phase,
    /// Of the moving slots at the source. A target that has reached it needs no history.
    pub last_change: Position,
    /// The rows outside of `slots`. While sending: the growth of the moving slots since the start.
    pub foreign: Size,
    /// From a recovery until the shard is clean. Meanwhile, `foreign` is unknown.
    pub is_recovered: bool,
}

/// What the control state says about a shard that is recovered.
#[derive(Clone, Copy, Debug)]
pub struct Assignment {
    pub slots: Slots,
    pub epoch: u64,
    /// Its migration, unless the slots are already assigned to the target.
    pub migration: Option<Migration>,
}

impl Ownership {
    /// Of a shard that a split creates.
    pub fn of_new_shard() -> Ownership {
        Ownership { slots: Some(Slots::NONE), ..Ownership::default() }
    }

    #[inline]
    pub fn owns(&self, key: &Key) -> bool {
        self.slots.is_none_or(|slots| slots.has_key(key))
    }

    /// Whether it owns the key, or still keeps it for the target.
    pub fn keeps(&self, key: &Key) -> bool {
        self.owns(key)
            || matches!(self.phase, Phase::Released(migration) if migration.slots.has_key(key))
    }

    pub fn covers(&self, slots: Slots) -> bool {
        self.slots.is_none_or(|own| own.covers(slots))
    }

    /// The migration whose slots the shard is about to lose or to get.
    pub fn pending(&self) -> Option<Migration> {
        match self.phase {
            Phase::Sending(migration) | Phase::Receiving(migration, _) => Some(migration),
            _ => None,
        }
    }

    /// Whether it has done its part in the migration with its number.
    pub fn has_finished(&self) -> bool {
        matches!(self.phase, Phase::Idle | Phase::Aborted(_))
    }

    /// Whether this target has neither opened nor aborted.
    pub fn may_abort(&self, migration: Migration) -> bool {
        match self.phase {
            Phase::Idle | Phase::Cleaning(_) => self.number < migration.number,
            Phase::Receiving(own, _) => own == migration,
            _ => false,
        }
    }

    /// The rows outside of its slots.
    pub fn foreign_size(&self) -> Size {
        if matches!(self.phase, Phase::Sending(_)) { Size::default() } else { self.foreign }
    }

    /// Whether the slots that this shard sends, or has released, have changed after this position.
    pub fn has_changes_after(&self, position: Position, migration: Migration) -> bool {
        let keeps_rows =
            matches!(self.phase, Phase::Sending(own) | Phase::Released(own) if own == migration);
        keeps_rows && position < self.last_change
    }

    /// The rows of a key have grown by these numbers.
    pub fn count(&mut self, key: &Key, keys: i64, bytes: i64, position: Position) {
        let counts = match self.phase {
            Phase::Idle => false,
            Phase::Sending(migration) => migration.slots.has_key(key),
            _ => !self.owns(key),
        };
        if counts {
            self.foreign.grow(key.space(), keys, bytes);
            self.last_change = position;
        }
    }

    /// The state of a shard that continues from a replica of any age, at this position.
    pub fn after_recovery(
        self,
        Assignment { slots, epoch, migration }: Assignment,
        position: Position,
    ) -> Ownership {
        // Pages for the lost states must not fit. A shard takes fewer steps than a recovery skips
        // positions.
        let kept = Ownership { serial: position.0, ..self };
        let unclean = Ownership {
            slots: Some(slots),
            released: 0,
            phase: Phase::Cleaning(None),
            foreign: Size::default(),
            is_recovered: true,
            ..kept
        };
        match migration {
            Some(migration) if kept.phase == Phase::Released(migration) && kept.is_recovered => {
                kept
            }
            Some(migration) if kept.phase == Phase::Released(migration) => {
                Ownership { is_recovered: true, last_change: position, ..kept }
            }
            Some(Migration { number, .. })
                if kept.number == number && !matches!(kept.phase, Phase::Sending(_)) =>
            {
                kept
            }
            // The release may be among the lost entries. Only the target knows whether it has
            // opened.
            Some(migration @ Migration { number, .. }) if slots.covers(migration.slots) => {
                Ownership {
                    slots: Some(slots.before(migration.slots)),
                    number,
                    released: number,
                    phase: Phase::Released(migration),
                    last_change: position,
                    ..unclean
                }
            }
            Some(migration) => {
                Ownership { number: migration.number, phase: Phase::Aborted(migration), ..unclean }
            }
            None if kept.phase == Phase::Idle && kept.slots == Some(slots) => {
                Ownership { number: epoch, ..kept }
            }
            None => Ownership { number: epoch, ..unclean },
        }
    }
}
