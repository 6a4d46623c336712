//! The table of commands. Checks of arguments, `COMMAND`, the help, docs/redis.md and the tests use
//! it. Each module of `families` has its own rows.
//!
//! The rights that a command needs follow from the keys that it reads and writes.

pub(crate) mod describe;
mod index;
mod keys;

pub(crate) use keys::*;

use crate::arguments::{Arguments, ParseResult, shown, wrong_arity};
use crate::families::FAMILIES;
use crate::{Context, Limits, Parsed, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::Space;

#[derive(Debug)]
pub struct Command {
    /// In lower case. A subcommand is `container|name`.
    pub name: &'static str,
    pub usage: &'static str,
    pub group: &'static str,
    /// The number of words, including the name. A negative one is a minimum.
    pub(crate) arity: i64,
    pub(crate) keys: Keys,
    /// The flags of Redis, separated by blanks.
    pub(crate) flags: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) action: Action,
}

pub(crate) type Parser = fn(&Arguments) -> ParseResult;
pub(crate) type Runner = fn(&mut Context, &Arguments) -> Result<Value, Stop>;

/// How a command takes effect.
#[derive(Debug)]
pub(crate) enum Action {
    /// Its arguments alone determine a [`Parsed`].
    Parse(Parser),
    /// It runs within a call.
    Run(Runner),
    /// A connection uses the parser, and a call the runner.
    Both(Parser, Runner),
}

/// Defines `COMMANDS`. A row has name, arity, keys, flags, usage, summary and [`Action`].
macro_rules! commands {
    ($($group:literal {$(
        $name:literal, $arity:literal, $keys:expr, $flags:expr, $usage:expr, $summary:expr,
        $action:ident($($function:expr),+ $(,)?);
    )+})+) => {
        pub(crate) static COMMANDS: &[$crate::Command] = &[$($(
            $crate::Command {
                name: $name,
                group: $group,
                arity: $arity,
                keys: $keys,
                flags: $flags,
                usage: $usage,
                summary: $summary,
                action: $crate::table::Action::$action($($function),+),
            },
        )+)+];
    };
}
pub(crate) use commands;

/// The flag of commands with subcommands. Clients do not see it.
const CONTAINER: &str = "container";

impl Command {
    /// Includes subcommands.
    pub fn all() -> impl Iterator<Item = &'static Command> + Clone {
        FAMILIES.iter().copied().flatten()
    }

    /// Its position in [`Command::all`].
    pub fn number(&self) -> usize {
        let mut earlier = 0;
        for family in FAMILIES {
            if let Some(offset) = family.element_offset(self) {
                return earlier + offset;
            }
            earlier += family.len();
        }
        unreachable!("each command is in the table")
    }

    /// Ignores case.
    pub fn named(name: &[u8]) -> Option<&'static Command> {
        index::find(name)
    }

    /// # Errors
    /// If the command is unknown, or has a wrong number of arguments.
    pub fn find(words: &[Bytes]) -> Result<&'static Command, Value> {
        let mut command = Command::named(&words[0])
            .filter(|command| !command.is_subcommand())
            .ok_or_else(|| unknown(words))?;
        if command.flags == CONTAINER
            && let Some(word) = words.get(1)
        {
            let unknown = || {
                Value::error(format_args!(
                    "unknown subcommand '{}'. Try {} HELP.",
                    shown(word),
                    command.name.to_uppercase()
                ))
            };
            let name = [command.name.as_bytes(), b"|", shown(word).as_bytes()].concat();
            command = Command::named(&name).ok_or_else(unknown)?;
        }
        let count = words.len() as i64;
        if count == command.arity || (command.arity < 0 && count >= -command.arity) {
            Ok(command)
        } else {
            Err(wrong_arity(command.name))
        }
    }

    /// `words` are those of [`Command::find`]. Invalid arguments become a reply, which `MULTI`
    /// delays like any other.
    pub fn parse(&self, words: &[Bytes], limits: Limits, space: Space) -> Parsed {
        match self.action {
            Action::Parse(parser) | Action::Both(parser, _) => {
                parser(&self.arguments(words, limits, space)).unwrap_or_else(Parsed::Reply)
            }
            Action::Run(_) => Parsed::NeedsExecutor,
        }
    }

    pub(crate) fn arguments<'a>(
        &self,
        words: &'a [Bytes],
        limits: Limits,
        space: Space,
    ) -> Arguments<'a> {
        let words = &words[1 + usize::from(self.is_subcommand())..];
        Arguments { name: self.name, words, limits, space }
    }

    /// The keys among `words`, which begin with the name. A script may use others too.
    pub fn keys<'a>(&self, words: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.keys.positions(words).filter_map(|position| words.get(position))
    }

    pub fn is_read_only(&self) -> bool {
        self.has_flag("readonly")
    }

    /// Whether it runs a script.
    pub fn is_script(&self) -> bool {
        self.name.starts_with("eval")
    }

    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.as_bytes().split(|byte| *byte == b' ').any(|own| own == flag.as_bytes())
    }

    /// Whether it runs without credentials.
    pub fn is_public(&self) -> bool {
        self.group == "connection" && self.has_flag("no_auth")
    }

    /// Whether it runs at once after `MULTI`.
    pub fn skips_queue(&self) -> bool {
        matches!(self.name, "multi" | "exec" | "discard" | "watch" | "quit" | "reset")
    }

    /// Whether a small request has a large reply, or a large [`Parsed`].
    pub fn is_verbose(&self) -> bool {
        matches!(self.group, "server" | "cluster")
            || matches!(self.name, "client|info" | "client|list" | "client|help" | "client|getname")
    }

    fn is_subcommand(&self) -> bool {
        self.name.as_bytes().contains(&b'|')
    }

    fn subcommands(&self) -> impl Iterator<Item = &'static Command> {
        Command::all().filter(|other| {
            other.name.strip_prefix(self.name).is_some_and(|rest| rest.starts_with('|'))
        })
    }
}

fn unknown(words: &[Bytes]) -> Value {
    let mut start = String::new();
    for word in &words[1..] {
        let Some(space @ 1..) = 128usize.checked_sub(start.len()) else { break };
        start += &format!("'{}' ", shown(&word[..word.len().min(space)]));
    }
    Value::error(format_args!(
        "unknown command '{}', with args beginning with: {start}",
        shown(&words[0])
    ))
}
