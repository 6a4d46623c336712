//! Clients of a cluster with faults.

pub mod ballast;
pub mod packages;
pub mod recorders;
pub mod tellers;
pub mod writers;
