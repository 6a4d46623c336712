//! Reads the keys of a running Redis, for `flotilla import --from`.
//!
//! It uses `SCAN` and ordinary reads, which hosted servers allow too. It never writes to Redis.
//! A [`Source`] is a set of primaries with their slots: a single server is one that has them all.

mod address;
mod changes;
mod cluster_nodes;
mod connection;
mod copier;
mod info;
mod key_scan;
mod keyspace;
mod libraries;
mod probe;
mod reader;
mod sentinel;
mod server;
mod source;
mod spool;
mod statistics;

pub use address::Address;
pub use changes::Changes;
pub use copier::{BATCH_KEYS, Copier, Route};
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
