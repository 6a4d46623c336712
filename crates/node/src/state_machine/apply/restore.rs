//! Applies the steps of a restore, and keeps clients out meanwhile.

use super::entry_applier::EntryApplier;
use super::{EntryError, LoadedReplica};
use crate::protocol::migration::Phase;
use crate::protocol::request::{Failure, FailureReason, Reply};
use crate::protocol::restore::{RestoreState, RestoreStep};
use crate::protocol::watch::Position;
use flotilla_storage::store::StateStore;
use flotilla_types::{PlantedFault, RequestId};

/// A backup has no results of idempotent requests. Until they would be forgotten, a retry could
/// take effect twice.
const RETRY_WINDOW_MS: u64 = 15 * 60 * 1_000;

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn apply_restore(
        &mut self,
        live: &mut LoadedReplica,
        step: RestoreStep,
    ) -> Result<(), EntryError> {
        let closed = live.state.restore.filter(|state| state.is_closed());
        let is_free = closed.is_none()
            && live.state.keys == 0
            && !live.state.transactions.has_locks()
            && live.state.ownership.phase == Phase::Idle;
        live.state.restore = match step {
            RestoreStep::Start { expected, state }
                if is_free && expected == Position::of(live.state.version) =>
            {
                Some(state)
            }
            RestoreStep::Cancel { expected } if closed == Some(expected) && expected.block == 0 => {
                None
            }
            RestoreStep::Load { expected, block, changes }
                if closed == Some(expected) || self.faults.has(PlantedFault::BlocksNotChecked) =>
            {
                changes.into_iter().try_for_each(|change| self.write_copy(live, change))?;
                Some(RestoreState { block, ..expected })
            }
            RestoreStep::Finish { expected, point, version } if closed == Some(expected) => {
                live.state.version = live.state.version.max(version);
                Some(RestoreState { point: Some(point), ..expected })
            }
            _ => return Ok(()),
        };
        // Earlier positions expire.
        self.writer.changes.has_gap = true;
        live.reserve_versions(1);
        Ok(())
    }

    /// The reply to a write that a restore forbids.
    pub(crate) fn refusal_by_restore(
        &self,
        live: &LoadedReplica,
        id: Option<RequestId>,
    ) -> Option<Reply> {
        let Some(point) = live
            .state
            .restore
            .filter(|_| !self.faults.has(PlantedFault::WriteDuringRestore))?
            .point
        else {
            return Some(Reply::Failed(Failure::restoring()));
        };
        let seconds = id
            .and(point.0.saturating_add(RETRY_WINDOW_MS).checked_sub(live.state.clock.0))?
            .div_ceil(1_000);
        let detail = format!(
            "a restore has dropped the records of Idempotency-Key: such requests work again in \
             {seconds} s"
        );
        Some(Reply::Failed(Failure::not_applied(
            FailureReason::Restored(seconds.try_into().unwrap_or(u32::MAX)),
            detail,
        )))
    }
}
