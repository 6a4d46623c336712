//! Runs a node on real sockets, disks and clocks, with tokio.
//!
//! One thread runs the node's loop. With `--threads 1` it also serves all connections, so that a
//! request needs no other thread. Otherwise connection threads do that. Work that can block has
//! separate threads.
//!
//! A module imports only those below it:
//!
//! | Module | Content |
//! |---|---|
//! | [`startup`] | starts, runs and stops a node |
//! | [`convert`] | converts a data directory of release 0.1 |
//! | [`http`], [`redis`] | parse requests, pass them to the node, and write the replies |
//! | [`listener`] | what both share: accepting, limits, users, the audit log |
//! | [`runtime`] | the loop, its threads, and [`NodeHandle`] |
//! | [`peer`] | links to other nodes |
//! | `tls` | keys, certificates and handshakes |
//! | [`metrics`] | counters, and the text of `/metrics` |
//! | [`config`] | settings and their checks |
//! | [`host`] | clocks, files, limits and signals of the machine |
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

pub mod config;
pub mod convert;
pub mod error;
pub mod host;
pub mod http;
pub mod listener;
pub mod metrics;
pub mod peer;
pub mod redis;
pub mod runtime;
pub mod startup;
mod tls;

pub use config::{AuditTarget, CertificateFiles, ConfigError, LogFormat, ServerConfig, Settings};
pub use runtime::handle::NodeHandle;
pub use startup::local_access::LocalNode;
pub use startup::loopback::is_loopback;
pub use startup::{ServerError, Started, run, serve_blocking};
