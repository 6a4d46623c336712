//! Runs a node on real sockets, disks and clocks, with tokio.
//!
//! One thread runs the node's loop, the HTTP server and the links, so that a request needs no other thread. Work that can
//! block has separate threads.
//!
//! - [`server`]: start, run and stop a node; [`config`], [`data_dir`], [`join`]
//! - `driver`: the loop; `threads`: log, store and slow reads
//! - [`http`]: the HTTP server; [`redis`]: the Redis listener; [`admission`]: limits for requests; [`handle`]: requests to the node
//! - [`peer`]: links to other nodes; [`metrics`]: the text of `/metrics`
//! - [`output`]: queues for standard output and standard error
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

pub mod admission;
mod audit;
mod backend;
pub mod clock;
pub mod config;
pub mod convert;
pub mod data_dir;
mod disk_space;
mod driver;
mod early_probes;
pub mod error;
mod file_limit;
pub mod first_access;
pub mod handle;
pub mod http;
mod https_ready;
mod job_queue;
pub mod join;
pub mod listener;
mod local_access;
mod loopback;
mod mailbox;
pub mod metrics;
pub mod output;
pub mod peer;
mod profile;
pub mod redis;
mod route;
pub mod server;
pub mod shutdown;
mod start_progress;
mod start_up;
mod superseded;
mod systemd;
mod threads;
mod tickets;
mod tls;
mod unread_replies;

pub use audit::AuditTarget;
pub use config::{ConfigError, LogFormat, ServerConfig, Settings};
pub use handle::NodeHandle;
pub use local_access::LocalNode;
pub use loopback::is_loopback;
pub use server::{ServerError, Started, run, serve_blocking};
pub use tls::CertificateFiles;
