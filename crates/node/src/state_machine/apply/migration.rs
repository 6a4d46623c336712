//! Applies the steps of a migration. Only these steps and a recovery change the slots of a shard.

#[cfg(test)]
mod model;

use super::entry_applier::EntryApplier;
use super::{EntryError, LoadedReplica};
use crate::protocol::migration::{
    Copied, Departure, Migration, MigrationStep, Page, PageEnd, Phase,
};
use crate::protocol::request::{Failure, Reply};
use crate::protocol::restore::RestoreState;
use crate::protocol::watch::Position;
use crate::state_machine::maintenance::recovery::VERSION_MARGIN;
use crate::state_machine::transaction::draft::Creations;
use flotilla_storage::store::StateStore;
use flotilla_types::{Key, PlantedFault, Slots, Version};

impl LoadedReplica {
    pub(crate) fn moved(&self) -> Reply {
        Reply::Failed(Failure::moved(self.state.ownership.released))
    }

    /// Continues with other slots, after a position of the other shard.
    fn set_slots(&mut self, slots: Slots, migration: Migration, after: Position) {
        (self.state.ownership.slots, self.state.ownership.released) =
            (Some(slots), migration.number);
        self.state.version = self.state.version.max(after.version());
        self.reserve_versions(1);
        self.expiry.restart();
        self.creations = Creations::new(self.state.applied.0.next());
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn owns(&self, live: &LoadedReplica, key: &Key) -> bool {
        live.state.ownership.owns(key) || self.faults.has(PlantedFault::SlotsNotChecked)
    }

    pub(crate) fn apply_migration(
        &mut self,
        live: &mut LoadedReplica,
        step: MigrationStep,
    ) -> Result<(), EntryError> {
        let (is_restoring, own) =
            (live.state.restore.is_some_and(RestoreState::is_closed), &mut live.state.ownership);
        live.state.ownership.phase = match (step, own.phase.clone()) {
            (MigrationStep::Begin { migration, owned }, Phase::Idle)
                if migration.number > own.number && !is_restoring =>
            {
                (own.slots, own.number) = (own.slots.or(Some(owned)), migration.number);
                if owned.covers(migration.slots) {
                    Phase::Sending(migration)
                } else {
                    Phase::Receiving(migration, Copied::default())
                }
            }
            (MigrationStep::Undo { number, owned, version }, Phase::Released(migration))
                if number == migration.number =>
            {
                (own.slots, own.released, own.foreign) = (Some(owned), 0, Default::default());
                live.state.version = version.max(Version(live.state.version.0 + VERSION_MARGIN));
                live.expiry.restart();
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
                self.drop_foreign_records(live);
                Phase::Cleaning(None)
            }
            (MigrationStep::Abort { migration, position }, _) if own.may_abort(migration) => {
                own.number = migration.number;
                // Watches that have followed the release wait here. Their positions must expire.
                live.state.version = live.state.version.max(position.version());
                self.writer.changes.has_gap = true;
                Phase::Aborted(migration)
            }
            (MigrationStep::Release { number, size, position }, Phase::Sending(migration))
                if number == migration.number =>
            {
                if live.state.transactions.has_locks_in(migration.slots)
                    && !self.faults.has(PlantedFault::ReleaseIgnoresLocks)
                {
                    return Ok(());
                }
                own.foreign = own.foreign.plus(size);
                live.set_slots(
                    live.state.ownership.slots.unwrap_or_default().before(migration.slots),
                    migration,
                    position,
                );
                let position = Position::of(live.state.version);
                self.departures.push(Departure {
                    position,
                    slots: migration.slots,
                    target: migration.target,
                });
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
                return self.apply_migration(live, MigrationStep::Abort { migration, position });
            }
            (MigrationStep::Load(page), phase) if page.serial == own.serial => {
                self.load_page(live, *page, phase)?
            }
            _ => return Ok(()),
        };
        let own = &mut live.state.ownership;
        own.serial += 1;
        if own.phase == Phase::Idle {
            (own.foreign, own.is_recovered) = Default::default();
        }
        Ok(())
    }

    /// Returns the next phase.
    fn load_page(
        &mut self,
        live: &mut LoadedReplica,
        page: Page,
        phase: Phase,
    ) -> Result<Phase, EntryError> {
        page.changes.into_iter().try_for_each(|change| self.write_copy(live, change))?;
        page.results.into_iter().try_for_each(|(id, row)| self.import_record(live, id, row))?;
        Ok(match (page.end, phase) {
            (PageEnd::Copied(copied, _), Phase::Receiving(migration, _)) => {
                Phase::Receiving(migration, copied)
            }
            (
                PageEnd::Open { position, clock, restore, is_recovered },
                Phase::Receiving(migration, _),
            ) => {
                let position = if self.faults.has(PlantedFault::VersionNotCopied) {
                    Position(0)
                } else {
                    position
                };
                live.set_slots(
                    live.state.ownership.slots.unwrap_or_default().with(migration.slots),
                    migration,
                    position,
                );
                (live.state.clock, live.state.restore) =
                    (live.state.clock.max(clock), live.state.restore.or(restore));
                // Watches may have seen changes that the source has lost.
                self.writer.changes.has_gap |= is_recovered;
                Phase::Idle
            }
            (PageEnd::Restart, Phase::Receiving(migration, _))
                if self.faults.has(PlantedFault::OldRowsKept) =>
            {
                Phase::Receiving(migration, Copied::default())
            }
            (PageEnd::Restart, Phase::Receiving(migration, _)) => {
                // A recovery of the source may have undone their requests.
                self.drop_foreign_records(live);
                // The same migration can begin again.
                live.state.ownership.number = migration.number - 1;
                Phase::Cleaning(None)
            }
            (PageEnd::Cleaned(rows, after), Phase::Cleaning(_)) => {
                rows.into_iter()
                    .try_for_each(|(key, head)| self.write_rows(live, key, Some(head), None))?;
                after.map_or(Phase::Idle, |key| Phase::Cleaning(Some(key)))
            }
            (_, phase) => phase,
        })
    }
}
