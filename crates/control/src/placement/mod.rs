//! Pure functions that assign replicas and leaders to nodes.
//!
//! They balance the number of replicas, not their size or load. Shards are equal parts of the hash
//! space, so the numbers are a good measure and do not change with the traffic.

mod cache;
pub(crate) mod leaders;
mod ring;
mod spread;
mod targets;

pub(crate) use cache::{LeaderCache, ReplicaCache};
pub use leaders::{Electorate, assign_leaders, exchange_for_load};
pub use ring::Ring;
pub use spread::{NodeWeight, assign};
