//! The nodes that a leadership check asks first (docs/decisions/0071-growth.md). They affect only
//! the speed of a check, never its result.

use flotilla_types::{Instant, NodeId};
use std::time::Duration;

/// After this time, checks ask all voters again, and so find the quickest ones.
const PERIOD: Duration = Duration::from_secs(1);

/// Only an answer makes a node quick, so a node that stays silent is never relied on again.
///
/// Invariant: no node is both quick and avoided.
#[derive(Default)]
pub(crate) struct QuickVoters {
    period_began: Instant,
    /// In the order of their first needed answer in this period.
    quick: Vec<NodeId>,
    /// They were late or did not confirm a term in this period.
    avoided: Vec<NodeId>,
}

impl QuickVoters {
    pub(crate) fn begin_period_if_due(&mut self, now: Instant) {
        if now.saturating_since(self.period_began) >= PERIOD {
            self.period_began = now;
            self.quick.clear();
            self.avoided.clear();
        }
    }

    /// The same order for all groups, so that they share links. The latest node comes first: some
    /// group needs it in any case, and it may make an earlier one unnecessary.
    pub(crate) fn by_preference(&self) -> impl Iterator<Item = NodeId> {
        self.quick.iter().rev().copied()
    }

    /// A node confirmed a group that had no quorum yet.
    pub(crate) fn note_needed_answer(&mut self, node: NodeId) {
        if !self.quick.contains(&node) && !self.avoided.contains(&node) {
            self.quick.push(node);
        }
    }

    pub(crate) fn avoid(&mut self, node: NodeId) {
        if self.avoided.contains(&node) {
            assert!(!self.quick.contains(&node), "an avoided node does not become quick");
            return;
        }
        self.quick.retain(|quick| *quick != node);
        self.avoided.push(node);
    }
}
