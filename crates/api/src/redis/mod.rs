//! The Redis protocol, RESP2 and RESP3 (docs/redis.md).
//!
//! [`Reader`] turns bytes into arguments. [`Command::find`] looks them up in the table of commands,
//! and [`Command::parse`] returns a [`Call`]. A call for keys is a [`Plan`]: operations of a
//! transaction, and how their results become a [`Value`].

mod call;
mod command;
mod expiry;
mod pattern;
mod plan;
mod reader;
mod strings;
mod table;
mod value;

pub use call::{Call, ConnectionCall, Credentials, KeyspaceCall, Limits, ServerCall};
pub use command::Command;
pub use pattern::Pattern;
pub use plan::{Plan, Shape};
pub use reader::{Frame, Reader};
pub use table::COMMANDS;
pub use value::{Protocol, Value};
