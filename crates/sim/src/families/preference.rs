//! Half of the seeds of each family run with `prefer-leaders`.

use crate::scenario::Scenario;
use crate::verdict::desired;
use crate::world::{SimEvent, World};
use flotilla_protocol::admin::AdminAction;
use flotilla_types::Rng;
use std::time::Duration;

/// A node, and sometimes a zone after it. `None`: the leaders stay spread.
pub(crate) fn draw_names(seed: u64, scenario: &Scenario) -> Option<Vec<String>> {
    // Other choices depend on the seed modulo 12, and each half needs them all.
    if scenario.plant.is_some() || !(6..18).contains(&(seed % 24)) {
        return None;
    }
    let mut rng = Rng::new(seed ^ 0x7072_6566_6572);
    let hosts = scenario.hosts as u64;
    let mut names = vec![format!("n{}", 1 + rng.below(hosts))];
    if rng.chance(1, 2) {
        names.push(format!("z{}", rng.below(hosts.min(3))));
    }
    Some(names)
}

impl World {
    /// Repeats the request until it is stored: it may be lost, or the node may join later.
    pub(crate) fn prefer_leaders(&mut self, names: Vec<String>) {
        let is_stored = desired(self).is_some_and(|(state, _)| state.leader_preference == names);
        if !is_stored && !self.healed {
            self.request_as_operator(AdminAction::PreferLeaders { names: names.clone() });
            self.schedule(Duration::from_millis(500), SimEvent::PreferLeaders(names));
        }
    }
}
