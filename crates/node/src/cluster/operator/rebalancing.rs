//! Decides on requests to pause rebalancing or to limit its rate.

use super::review::{Decision, Review, json};
use flotilla_control::{ControlCommand, Rebalancing};
use flotilla_protocol::admin::{AdminStatus, RebalancingTask};

impl Review<'_> {
    pub(super) fn decide_rebalancing(
        &self,
        paused: Option<bool>,
        bytes_per_second: Option<u64>,
    ) -> Decision {
        let control = &self.cx.control;
        let desired =
            paused.map(|paused| if paused { Rebalancing::Paused } else { Rebalancing::On });
        if let Some(rebalancing) = desired.filter(|desired| *desired != control.rebalancing) {
            return Decision::Propose(ControlCommand::SetRebalancing { rebalancing }, Vec::new());
        }
        if let Some(bytes_per_second) =
            bytes_per_second.filter(|desired| *desired != control.move_bytes_per_second)
        {
            return Decision::Propose(ControlCommand::SetMoveRate { bytes_per_second }, Vec::new());
        }
        Decision::Answer(json(AdminStatus::Done, &self.rebalancing_task(None, None)))
    }

    pub(super) fn rebalancing_task(
        &self,
        paused: Option<bool>,
        bytes_per_second: Option<u64>,
    ) -> RebalancingTask {
        RebalancingTask {
            paused: paused.unwrap_or(self.cx.control.rebalancing == Rebalancing::Paused),
            bytes_per_second: bytes_per_second.unwrap_or(self.cx.control.move_bytes_per_second),
        }
    }
}
