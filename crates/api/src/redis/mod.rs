//! The Redis protocol, RESP2 and RESP3 (docs/guides/redis-clients.md).
//!
//! [`Reader`] turns bytes into the words of commands, and a [`Value`] is a reply. The commands
//! themselves are in `flotilla_commands`.

mod double;
mod pattern;
mod reader;
mod reply_reader;
mod value;

pub use double::format_double;
pub use pattern::Pattern;
pub use reader::{ARGUMENTS_MAX, Frame, Reader, ShortCommand, split_words};
pub use reply_reader::{InvalidReply, ReplyReader};
pub use value::{Protocol, Value};

/// Begins the error of a command that may have been applied. Clients rely on it.
pub const OUTCOME_UNKNOWN: &str = "ERR outcome unknown:";
