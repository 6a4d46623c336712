//! Applies the steps of a migration. Only these steps and a recovery change the slots of a shard.

#[cfg(test)]
mod model;

use super::entry_applier::EntryApplier;
use super::{EntryError, LoadedReplica};
use crate::transaction::draft::Creations;
use flotilla_protocol::counts::Size;
use flotilla_protocol::migration::{
    Copied, Departure, Migration, MigrationStep, Page, PageEnd, Phase,
};
use flotilla_protocol::request::{Failure, Reply};
use flotilla_protocol::restore::RestoreState;
use flotilla_protocol::watch::Position;
use flotilla_storage::store::StateStore;
use flotilla_types::{Key, Slot, Slots, VERSION_MARGIN, ValueType, planted_bug};

impl LoadedReplica {
    pub(crate) fn moved(&self) -> Reply {
        Reply::Failed(Failure::moved(self.state.ownership.released))
    }

    /// Continues with other slots, after a position of the other shard.
    fn set_slots(&mut self, slots: Slots, migration: Migration, after: Position) {
        self.state.ownership.slots = Some(slots);
        self.state.ownership.released = migration.number;
        self.raise_version(after.version());
        self.reserve_versions(1);
        self.expiry.restart();
        self.creations = Creations::new(self.state.applied.0.next());
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn owns(&self, key: &Key) -> bool {
        planted_bug!(self.faults, SlotsNotChecked, return true);
        self.loaded.state.ownership.owns(key)
    }

    pub(crate) fn apply_migration(&mut self, step: MigrationStep) -> Result<(), EntryError> {
        let is_restoring = self.loaded.state.restore.is_some_and(RestoreState::is_closed);
        let own = &mut self.loaded.state.ownership;
        self.loaded.state.ownership.phase = match (step, own.phase.clone()) {
            (MigrationStep::Begin { migration, owned }, Phase::Idle)
                if migration.number > own.number && !is_restoring =>
            {
                own.slots = own.slots.or(Some(owned));
                own.number = migration.number;
                if owned.covers(migration.slots) {
                    Phase::Sending(migration)
                } else {
                    Phase::Receiving(migration, Copied::default())
                }
            }
            (MigrationStep::Undo { number, owned, version }, Phase::Released(migration))
                if number == migration.number =>
            {
                own.slots = Some(owned);
                own.released = 0;
                own.foreign = Size::default();
                self.loaded.state.version.0 += VERSION_MARGIN;
                self.loaded.raise_version(version);
                self.loaded.forget_removals();
                self.loaded.expiry.restart();
                // Watches must not follow the release.
                self.writer.changes.has_gap = true;
                Phase::Cleaning(None)
            }
            (MigrationStep::Undo { number, .. }, Phase::Sending(migration))
                if number == migration.number =>
            {
                Phase::Idle
            }
            (MigrationStep::Undo { number, .. }, Phase::Aborted(migration))
                if number == migration.number =>
            {
                self.drop_foreign_records();
                Phase::Cleaning(None)
            }
            (MigrationStep::Abort { migration, position }, _) if own.may_abort(migration) => {
                own.number = migration.number;
                // Watches that have followed the release wait here. Their positions must expire.
                self.loaded.raise_version(position.version());
                self.writer.changes.has_gap = true;
                Phase::Aborted(migration)
            }
            (MigrationStep::CheckedRelease { number, size, position, target_voters }, _)
                if self.loaded.state.membership.voters.len() <= target_voters as usize =>
            {
                return self.apply_migration(MigrationStep::Release { number, size, position });
            }
            (MigrationStep::Release { number, size, position }, Phase::Sending(migration))
                if number == migration.number =>
            {
                if self.has_locks_in(migration.slots) {
                    return Ok(());
                }
                self.release_slots(migration, size, position);
                Phase::Released(migration)
            }
            (MigrationStep::Clean { number }, Phase::Released(migration))
                if number == migration.number =>
            {
                Phase::Cleaning(None)
            }
            // From earlier builds.
            (MigrationStep::Load(page), Phase::Receiving(migration, _))
                if page.serial == own.serial
                    && let PageEnd::Abort(position) = page.end =>
            {
                return self.apply_migration(MigrationStep::Abort { migration, position });
            }
            (MigrationStep::Load(page), phase) if page.serial == own.serial => {
                self.load_page(*page, phase)?
            }
            _ => return Ok(()),
        };
        let own = &mut self.loaded.state.ownership;
        own.serial += 1;
        if own.phase == Phase::Idle {
            own.foreign = Size::default();
            own.is_recovered = false;
        }
        Ok(())
    }

    fn has_locks_in(&self, slots: Slots) -> bool {
        planted_bug!(self.faults, ReleaseIgnoresLocks, return false);
        self.loaded.state.transactions.has_locks_in(slots)
    }

    /// The source gives up the moving slots. Their rows, of this size, stay as foreign rows.
    fn release_slots(&mut self, migration: Migration, size: Size, after: Position) {
        let own = &mut self.loaded.state.ownership;
        own.foreign = own.foreign.plus(size);
        let remaining = own.slots.unwrap_or_default().before(migration.slots);
        self.loaded.set_slots(remaining, migration, after);
        let position = Position::of(self.loaded.state.version);
        self.departures.push(Departure {
            position,
            slots: migration.slots,
            target: migration.target,
        });
    }

    /// The target takes over the moving slots.
    fn open_slots(&mut self, migration: Migration, mut after: Position) {
        planted_bug!(self.faults, VersionNotCopied, after = Position(0));
        let slots = self.loaded.state.ownership.slots.unwrap_or_default().with(migration.slots);
        self.loaded.set_slots(slots, migration, after);
        self.loaded.forget_removals();
        self.note_copied_markers();
    }

    /// Returns the next phase.
    fn load_page(&mut self, page: Page, phase: Phase) -> Result<Phase, EntryError> {
        for change in page.changes {
            self.write_copy(change)?;
        }
        for (id, row) in page.results {
            self.import_record(id, row)?;
        }
        Ok(match (page.end, phase) {
            (PageEnd::Copied(copied, _), Phase::Receiving(migration, _)) => {
                Phase::Receiving(migration, copied)
            }
            (
                PageEnd::Open { position, clock, restore, is_recovered },
                Phase::Receiving(migration, _),
            ) => {
                self.open_slots(migration, position);
                self.loaded.advance_clock(clock);
                self.loaded.state.restore = self.loaded.state.restore.or(restore);
                // Watches may have seen changes that the source has lost.
                self.writer.changes.has_gap |= is_recovered;
                Phase::Idle
            }
            (PageEnd::Restart, Phase::Receiving(migration, _)) => {
                planted_bug!(self.faults, OldRowsKept, {
                    return Ok(Phase::Receiving(migration, Copied::default()));
                });
                // A recovery of the source may have undone their requests.
                self.drop_foreign_records();
                // The same migration can begin again.
                self.loaded.state.ownership.number = migration.number - 1;
                Phase::Cleaning(None)
            }
            (PageEnd::Cleaned(rows, after), Phase::Cleaning(_)) => {
                for (key, mut head) in rows {
                    // The indexes of deadlines also depend on the value of a hash.
                    if head.tag.value_type == ValueType::Hash
                        && let Some(stored) = self.find(&key)?
                    {
                        head.fields = stored.head.fields;
                    }
                    planted_bug!(self.faults, MarkerByMigration, {
                        if let Some(pages) = self.find(&key)?.and_then(|stored| stored.pages()) {
                            let owned = self.loaded.state.ownership.slots.unwrap_or_default();
                            self.write_marker(pages, Slot(owned.start))?;
                        }
                    });
                    self.write_rows(key, Some(head), None)?;
                }
                planted_bug!(self.faults, CleanupNotMarked, self.written_keys.clear());
                after.map_or(Phase::Idle, |key| Phase::Cleaning(Some(key)))
            }
            (_, phase) => phase,
        })
    }
}
