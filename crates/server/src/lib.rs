//! Starts and stops a node on real sockets, disks and clocks, with tokio.
//!
//! One thread runs the node's loop. With `--threads 1` it also serves all connections, so that a
//! request needs no other thread. Otherwise connection threads do that. Work that can block has
//! separate threads.
//!
//! [`startup`] assembles the crates that do this work, and [`earlier`] opens the data directories
//! of earlier releases.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

pub mod earlier;
pub mod startup;

pub use startup::local_access::LocalNode;
pub use startup::{Declared, ServerError, Started, run, serve_blocking};
