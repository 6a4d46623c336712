//! Members for which a handshake has recently failed, for one reason.

use flotilla_types::failure_detection::REDIAL_TIME_MAX;
use flotilla_types::{IdMap, Instant, NodeId};

/// The time of each member's last refusal.
#[derive(Debug, Default)]
pub(crate) struct Refusals(IdMap<NodeId, Instant>);

impl Refusals {
    pub(crate) fn note(&mut self, node: NodeId, now: Instant) {
        self.0.retain(|_, refused| now < *refused + REDIAL_TIME_MAX);
        self.0.insert(node, now);
    }

    pub(crate) fn contains(&self, node: NodeId, now: Instant) -> bool {
        self.0.get(&node).is_some_and(|refused| now < *refused + REDIAL_TIME_MAX)
    }
}
