//! Delays the removal of a node until it has sent its clients away. Once it is removed, its peers
//! no longer answer it, so it could not deliver the replies that it owes (decision 103).

use super::Reports;
use crate::turn::Context;
use flotilla_control::{ControlCommand, Observed};
use flotilla_types::{IdMap, Instant, NodeId};
use std::time::Duration;

/// A dismissed Redis connection has 10 s for its replies, and the node must first learn that it has
/// no replicas.
const WAIT_TIME_MAX: Duration = Duration::from_secs(12);

/// On the control group's leader: since when each node without replicas awaits its removal.
#[derive(Debug, Default)]
pub(super) struct Removals(IdMap<NodeId, Instant>);

impl Removals {
    /// Drops the planned removals that must wait. The next plan has them again.
    pub(super) fn hold_back(
        &mut self,
        commands: &mut Vec<ControlCommand>,
        reports: &Reports,
        observed: &Observed,
        cx: &Context,
    ) {
        self.0.retain(|node, _| cx.control.awaits_removal(*node));
        commands.retain(|command| {
            let ControlCommand::RemoveNode { node, .. } = *command else { return true };
            let since = *self.0.entry(node).or_insert(cx.now.instant);
            // A leader that has just become a voter may have no report of the node yet.
            let is_up = observed.is_up(node) || cx.is_reachable(node);
            let is_done = reports.last(node).is_some_and(|(_, report)| report.shutting_down);
            !is_up || is_done || cx.now.instant >= since + WAIT_TIME_MAX
        });
    }
}
