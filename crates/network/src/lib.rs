//! The links between nodes ([`peer`]), and the keys and certificates of all sockets ([`tls`]).
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

pub mod peer;
pub mod tls;
