//! The leaders and the members of the groups with a replica on this node.

mod election;
mod hand_over;
mod membership;
mod outages;
