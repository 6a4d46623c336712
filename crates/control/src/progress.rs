//! The progress of a migration, from the control state and the latest reports.

use crate::{ControlState, MigrationRecord, Observed, Stage};
use flotilla_protocol::admin::MigrationStatus;
use flotilla_protocol::migration::Migration;

impl MigrationRecord {
    pub fn status(&self, control: &ControlState, observed: &Observed) -> MigrationStatus {
        let Migration { number, source, target, slots } = self.migration;
        let [from, to] = [source, target].map(|shard| observed.live_report(shard.group()));
        let is_released = from.is_some_and(|report| report.slots.released == number);
        let (holder, report) =
            if self.stage == Stage::Cleaning { (target, to) } else { (source, from) };
        let width = control.layout.slots.slots_of(holder).unwrap_or(slots).width();
        let estimate = report
            .map_or(0, |report| report.bytes * u64::from(slots.width()) / u64::from(width.max(1)));
        let (phase, bytes_done) = match self.stage {
            Stage::Planned => ("planned", 0),
            Stage::Copying if is_released => ("switching", estimate),
            Stage::Copying => ("copying", to.map_or(0, |report| report.slots.foreign_bytes)),
            Stage::Cleaning => ("cleaning", estimate),
        };
        let has_begun = from.is_some_and(|report| report.slots.finished == 0);
        let is_sending = self.stage == Stage::Copying && has_begun && !is_released;
        let waits_for = match (from, to) {
            (None, _) => Some(format!("a leader of shard {}", source.0)),
            _ if self.stage == Stage::Cleaning => None,
            (_, None) => Some(format!("a leader of shard {}", target.0)),
            (Some(from), Some(to)) if from.is_restoring || to.is_restoring => {
                Some("the end of a restore".to_owned())
            }
            (Some(from), Some(to)) if to.membership.voters.len() < from.membership.voters.len() => {
                Some(format!("more voters of shard {}", target.0))
            }
            (_, Some(to)) if to.slots.is_disk_full => {
                Some(format!("disk space on {}", control.name_of(to.leader)))
            }
            (Some(from), _) if is_sending && from.slots.has_transactions => {
                Some(format!("transactions in shard {}", source.0))
            }
            _ => None,
        };
        let eta_ms = to.and_then(|report| {
            (1_000 * estimate.saturating_sub(bytes_done)).checked_div(report.slots.bytes_per_second)
        });
        MigrationStatus {
            source,
            target,
            slots: slots.bounds(),
            rule: self.rule.as_str().into(),
            phase: phase.into(),
            bytes_done,
            bytes_total: estimate.max(bytes_done),
            eta_ms: if waits_for.is_some() { None } else { eta_ms },
            waits_for,
        }
    }
}
