//! Durable storage: disks, the Raft log and the state store. Disks and the store have simulated
//! versions.

pub mod disk;
pub mod log;
pub mod store;
pub mod verify;
