//! What the HTTP and Redis listeners share.
//!
//! | Module | Content |
//! |---|---|
//! | `bind`, `socket_options` | opens and configures sockets |
//! | `accept`, `clients` | admits each connection, and chooses its thread |
//! | `serve` | runs, sweeps and drains the connections of one thread |
//! | `options` | limits and timeouts |
//! | `access`, `audit` | the user of a token, the audit log |
//! | `passwords` | hashes passwords, remembers them, and slows guesses down |
//! | `user_editor` | changes the passwords and the rules of users |
//! | `trust` | which connections need no token |
//! | `per_thread`, `redis_metrics` | metrics that each thread counts separately |
//! | `counts` | the keys and Redis clients of the whole cluster |
//! | `client_socket` | limits unsent bytes in the kernel, and shows whether the client has left |
//! | `read_ahead`, `tcp_times` | finds the end of a TLS stream; asks the kernel when it came |
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

pub mod accept;
pub mod access;
pub mod audit;
pub mod bind;
pub mod client_socket;
pub mod clients;
pub mod counts;
pub mod old_tokens;
pub mod options;
pub mod passwords;
pub mod per_thread;
mod read_ahead;
mod receive_buffer;
pub mod redis_metrics;
pub mod serve;
mod socket_options;
mod tcp_times;
pub mod trust;
pub mod user_editor;

pub use access::Users;
pub use options::ListenerOptions;
