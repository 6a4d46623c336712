//! Starts and stops a node on real sockets, disks and clocks, with tokio.
//!
//! One thread runs the node's loop. With `--threads 1` it also serves all connections, so that a
//! request needs no other thread. Otherwise connection threads do that. Work that can block has
//! separate threads.
//!
//! [`startup`] assembles the crates that do this work, and [`convert`] converts a data directory of
//! release 0.1. No request for a key runs here, so a release build does not optimize this crate.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

pub mod convert;
pub mod startup;

pub use startup::local_access::LocalNode;
pub use startup::{ServerError, Started, run, serve_blocking};
