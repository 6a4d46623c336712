//! Reads the keys of a running Redis, for `flotilla import --from`.
//!
//! It uses `SCAN` and ordinary reads, which hosted servers allow too. It never writes to Redis.
//! A [`Source`] is a set of primaries with their slots: a single server is one that has them all.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

mod address;
mod changes;
pub mod cluster_nodes;
pub mod connection;
mod indexes;
mod info;
pub mod key_scan;
mod keyspace;
mod libraries;
mod probe;
pub mod reader;
mod release;
mod sentinel;
mod server;
pub mod source;
pub mod spool;
mod statistics;
mod users;

pub use address::Address;
pub use changes::Changes;
pub use indexes::{IndexDefinition, Indexes};
pub use keyspace::KeyCount;
pub use libraries::Libraries;
pub use sentinel::SentinelOptions;
pub use source::Source;
pub use statistics::Activity;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Once,
    /// The caller copies each changed key again. An absent key is deleted from the cluster.
    Follow,
}
