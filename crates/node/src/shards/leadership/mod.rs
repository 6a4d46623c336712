//! The leaders and the members of the groups with a replica on this node.

pub(super) mod election;
pub(super) mod hand_over;
pub(super) mod membership;
pub(super) mod outages;
