//! Snapshots for replicas that lack purged entries.

pub(crate) mod receiver;
pub(crate) mod sender;
