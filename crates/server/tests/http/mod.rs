//! Tests the HTTP server over real sockets, with a fake node.

#![allow(clippy::unwrap_used, reason = "a test fails with a panic")]

mod access;
mod batch;
pub(crate) mod client;
mod cluster;
mod fake_node;
mod json_bodies;
mod keys;
mod limits;
mod plain_requests;
mod protocol;
mod refusals;
mod scan;
