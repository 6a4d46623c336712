//! Applies the steps of a restore, and keeps clients out meanwhile.

use super::EntryError;
use super::entry_applier::EntryApplier;
use flotilla_protocol::migration::Phase;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::restore::{RestoreState, RestoreStep};
use flotilla_protocol::watch::Position;
use flotilla_storage::store::StateStore;
use flotilla_types::{RequestId, planted_bug};

/// A backup has no results of idempotent requests. Until they would be forgotten, a retry could
/// take effect twice.
const RETRY_WINDOW_MS: u64 = 15 * 60 * 1_000;

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn apply_restore(&mut self, step: RestoreStep) -> Result<(), EntryError> {
        let closed = self.loaded.state.restore.filter(|state| state.is_closed());
        let is_free = closed.is_none()
            && self.loaded.state.key_count().databases == 0
            && !self.loaded.state.transactions.has_locks()
            && self.loaded.state.ownership.phase == Phase::Idle;
        self.loaded.state.restore = match step {
            RestoreStep::Start { expected, state }
                if is_free && expected == Position::of(self.loaded.state.version) =>
            {
                self.drop_all_indexes();
                Some(state)
            }
            RestoreStep::Cancel { expected } if closed == Some(expected) && expected.block == 0 => {
                None
            }
            RestoreStep::Load { expected, block, changes } if self.awaits_block(expected) => {
                for change in changes {
                    self.write_copy(change)?;
                }
                Some(RestoreState { block, ..expected })
            }
            RestoreStep::Finish { expected, point, version } if closed == Some(expected) => {
                self.loaded.raise_version(version);
                self.note_copied_markers();
                Some(RestoreState { point: Some(point), ..expected })
            }
            _ => return Ok(()),
        };
        // Earlier positions expire.
        self.writer.changes.has_gap = true;
        self.loaded.reserve_versions(1);
        self.loaded.forget_removals();
        Ok(())
    }

    /// Whether the restore is exactly as far as the sender of a block expects.
    fn awaits_block(&self, expected: RestoreState) -> bool {
        planted_bug!(self.faults, BlocksNotChecked, return true);
        expected.is_closed() && self.loaded.state.restore == Some(expected)
    }

    /// The reply to a write that a restore forbids.
    pub(crate) fn refusal_by_restore(&self, id: Option<RequestId>) -> Option<Reply> {
        planted_bug!(self.faults, WriteDuringRestore, return None);
        let Some(point) = self.loaded.state.restore?.point else {
            return Some(Reply::Failed(Failure::restoring()));
        };
        // After the restore, only requests with an id are refused.
        id?;
        let window_end = point.0.saturating_add(RETRY_WINDOW_MS);
        let seconds = window_end.checked_sub(self.loaded.state.clock.0)?.div_ceil(1_000);
        let detail = format!(
            "a restore has dropped the records of Idempotency-Key: such requests work again in \
             {seconds} s"
        );
        let reason = FailureReason::Restored(seconds.try_into().unwrap_or(u32::MAX));
        Some(Reply::Failed(Failure::not_applied(reason, detail)))
    }
}
