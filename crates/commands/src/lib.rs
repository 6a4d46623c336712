//! The Redis commands (docs/redis.md).

mod arguments;
mod call;
mod families;
mod plan;
mod table;

pub use arguments::Limits;
pub use call::{Call, ConnectionCall, Credentials, KeyspaceCall, ServerCall};
pub use plan::{Plan, Shape};
pub use table::Command;
