//! The Redis protocol, RESP2 and RESP3 (docs/redis.md).
//!
//! [`Reader`] turns bytes into the words of commands, and a [`Value`] is a reply. The commands
//! themselves are in `flotilla_commands`.

mod pattern;
mod reader;
mod value;

pub use pattern::Pattern;
pub use reader::{Frame, Reader};
pub use value::{Protocol, Value};
