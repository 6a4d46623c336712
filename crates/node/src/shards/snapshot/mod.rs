//! Snapshots for replicas that lack purged entries.

pub(crate) mod admission;
pub(crate) mod disk_space;
pub(crate) mod receiver;
pub(crate) mod sender;
