//! Node processes on this machine.
//!
//! `flotilla demo` starts each [`NodeSpec`] itself. The tests of the binary and the harness use a
//! [`cluster::Cluster`], and wait with the functions of [`polling`].
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

pub mod cluster;
pub mod follower;
pub mod operator;
pub mod polling;
mod process;
mod test_settings;

pub use process::{
    NodeProcess, NodeSpec, StartError, flotilla_command, free_addresses, spawn_bound, wait_ready,
    wait_settled,
};
