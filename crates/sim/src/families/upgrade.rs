//! Some seeds run at the format level of the previous release, and half of these leave it under
//! faults.

use crate::scenario::Scenario;
use crate::verdict::desired;
use crate::world::{SimEvent, Waiter, World};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Formats, JoinRequest, NodeProfile, Request};
use std::time::Duration;

/// When the nodes get the new release, if they do.
pub(crate) fn draw_time(seed: u64, scenario: &Scenario) -> Option<Duration> {
    let is_chosen = seed % 24 == 5 && scenario.plant.is_none();
    (is_chosen && scenario.formats != Formats::SUPPORTED).then(|| scenario.fault_time / 3)
}

impl World {
    /// Takes the next step of the upgrade. Repeats itself, because requests may be lost.
    pub(crate) fn upgrade(&mut self) {
        let formats = Formats::SUPPORTED;
        self.scenario.formats = formats;
        if let Some((control, _)) = desired(self) {
            if control.format_level == formats.max {
                return;
            }
            match control.members().find(|(_, record)| record.profile.formats != formats) {
                Some((id, record)) => {
                    let data_format = formats.max;
                    let profile = NodeProfile { formats, data_format, ..record.profile.clone() };
                    let join = JoinRequest { id, profile, replace: false, token: None };
                    if let Some(host) = self.any_member() {
                        self.send_as_operator(host, Request::Join(join), Waiter::Nobody);
                    }
                }
                None => self.request_as_operator(AdminAction::FinishUpgrade { is_held: false }),
            }
        }
        if !self.healed {
            self.schedule(Duration::from_millis(500), SimEvent::Upgrade);
        }
    }
}
