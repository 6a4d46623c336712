//! A command that travels with its row of the table, so that each node looks it up once.

use crate::{Command, Flags};
use bytes::Bytes;
use flotilla_api::redis::Value;

/// The row of words that match none. They only get an error, so they use no keys and write nothing.
static UNRESOLVED: Command = Command { flags: Flags::READ_ONLY, ..Command::BLANK };

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invocation {
    pub command: &'static Command,
    /// They begin with the name, and their number matches the arity of a resolved command.
    pub words: Vec<Bytes>,
}

impl Invocation {
    /// # Errors
    /// The reply, if the command is unknown or has a wrong number of arguments.
    pub fn resolve(words: Vec<Bytes>) -> Result<Invocation, Value> {
        Ok(Invocation { command: Command::find(&words)?, words })
    }

    /// Defers the error of [`Invocation::resolve`] until the command runs. A newer node may send a
    /// command that this node does not know, and the other commands of its call must still run.
    pub fn resolve_or_defer(words: Vec<Bytes>) -> Invocation {
        Invocation { command: Command::lookup(&words).unwrap_or(&UNRESOLVED), words }
    }

    pub(crate) fn is_resolved(&self) -> bool {
        !std::ptr::eq(self.command, &UNRESOLVED)
    }
}

/// An unresolved command without words.
impl Default for Invocation {
    fn default() -> Invocation {
        Invocation { command: &UNRESOLVED, words: Vec::new() }
    }
}
