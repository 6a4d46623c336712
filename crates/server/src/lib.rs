//! Runs a node on real sockets, disks and clocks, with tokio.
//!
//! One thread runs the node's loop, the HTTP server and the links, so that a request needs no other
//! thread. Work that can block has separate threads.
//!
//! - [`server`]: start, run and stop a node; [`config`], [`data_dir`], [`join`]
//! - `driver`: the loop; `threads`: log, store and slow reads
//! - [`http`]: the HTTP server; [`redis`]: the Redis listener; [`admission`]: limits for requests;
//!   [`handle`]: requests to the node
//! - [`peer`]: links to other nodes; [`metrics`]: the text of `/metrics`
//! - [`output`]: queues for standard output and standard error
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
