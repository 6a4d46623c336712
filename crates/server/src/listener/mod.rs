//! What the HTTP and Redis listeners share.
//!
//! | Module | Content |
//! |---|---|
//! | `bind`, `socket_options` | opens and configures sockets |
//! | `accept`, `clients` | admits each connection, and chooses its thread |
//! | `serve` | runs, sweeps and drains the connections of one thread |
//! | `options` | limits and timeouts |
//! | `node`, `access`, `audit` | the node's interface, the user of a token, the audit log |
//! | `per_thread`, `redis_metrics` | metrics that each thread counts separately |
//! | `counts` | the keys and Redis clients of the whole cluster |
//! | `client_socket` | limits the unsent bytes in the kernel |

pub(crate) mod accept;
pub mod access;
pub(crate) mod audit;
pub mod bind;
pub(crate) mod client_socket;
pub(crate) mod clients;
pub(crate) mod counts;
pub(crate) mod node;
pub(crate) mod options;
pub(crate) mod per_thread;
pub(crate) mod redis_metrics;
pub(crate) mod serve;
mod socket_options;

pub use access::Users;
pub use node::Backend;
pub use options::ListenerOptions;
