//! The table of commands. Checks of arguments, `COMMAND`, the help,
//! docs/reference/redis-commands.md and the tests use it. Each module of `families` has its own
//! rows.
//!
//! The rights that a command needs follow from the keys that it reads and writes, and from
//! its categories in `acl`.

pub(crate) mod describe;
mod flags;
mod index;
mod keys;
pub(crate) mod modules;
#[cfg(test)]
mod tests;

pub use flags::Flags;
pub(crate) use keys::*;
pub use modules::Module;

use crate::arguments::{Arguments, ParseResult, shown, wrong_arity};
use crate::blocking::Wait;
use crate::events::EventRule;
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
    pub(crate) flags: Flags,
    /// The same flags in the order of the row, which `COMMAND` keeps.
    pub(crate) listed_flags: &'static [Flags],
    pub(crate) summary: &'static str,
    pub(crate) action: Action,
    /// Present if it has [`Flags::BLOCKING`].
    pub(crate) wait: Option<Wait>,
    pub(crate) event: Option<EventRule>,
    /// The position of the first word that may be a password.
    pub(crate) secrets_from: Option<usize>,
}

/// Each row has its own name.
impl PartialEq for Command {
    fn eq(&self, other: &Command) -> bool {
        self.name == other.name
    }
}

impl Eq for Command {}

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

/// Defines `COMMANDS`. A row has name, arity, keys, flags, usage, summary and [`Action`]. The
/// optional fields of [`Command`] follow by name, such as `wait: ...`.
macro_rules! commands {
    ($($group:literal {$(
        $name:literal, $arity:literal, $keys:expr, [$($flag:ident),*], $usage:expr, $summary:expr,
        $action:ident($($function:expr),+ $(,)?) $(, $field:ident: $value:expr)*;
    )+})+) => {
        pub(crate) static COMMANDS: &[$crate::Command] = &[$($(
            $crate::Command {
                name: $name,
                group: $group,
                arity: $arity,
                keys: $keys,
                flags: $crate::Flags::empty()$(.union($crate::Flags::$flag))*,
                listed_flags: &[$($crate::Flags::$flag),*],
                usage: $usage,
                summary: $summary,
                action: $crate::table::Action::$action($($function),+),
                $($field: Some($value),)*
                ..$crate::Command::BLANK
            },
        )+)+];
    };
}
pub(crate) use commands;

impl Command {
    /// A row without a name and properties. It is not in the table.
    pub(crate) const BLANK: Command = Command {
        name: "",
        usage: "",
        group: "",
        arity: 0,
        keys: NONE,
        flags: Flags::empty(),
        listed_flags: &[],
        summary: "",
        action: Action::Parse(|_| Err(Value::error("unknown command"))),
        wait: None,
        event: None,
        secrets_from: None,
    };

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

    /// Like [`Command::lookup`], with the reply as the error.
    pub fn find(words: &[Bytes]) -> Result<&'static Command, Value> {
        Command::lookup(words).map_err(|error| error.reply(words))
    }

    /// Finds the row of a command or subcommand, and checks the number of its arguments.
    pub fn lookup(words: &[Bytes]) -> Result<&'static Command, LookupError> {
        let name = words.first().ok_or(LookupError::Empty)?;
        let mut command = Command::named(name)
            .filter(|command| !command.is_subcommand())
            .ok_or(LookupError::Unknown)?;
        if command.has(Flags::CONTAINER)
            && let Some(word) = words.get(1)
        {
            let name = [command.name.as_bytes(), b"|", shown(word).as_bytes()].concat();
            command = Command::named(&name).ok_or(LookupError::UnknownSubcommand(command))?;
        }
        let count = words.len() as i64;
        if count == command.arity || (command.arity < 0 && count >= -command.arity) {
            Ok(command)
        } else {
            Err(LookupError::WrongArity(command))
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

    /// Whether it can only run within a call.
    pub fn needs_executor(&self) -> bool {
        matches!(self.action, Action::Run(_))
    }

    pub fn is_read_only(&self) -> bool {
        self.has(Flags::READ_ONLY)
    }

    /// Whether it has at least one of `flags`.
    pub fn has(&self, flags: Flags) -> bool {
        self.flags.intersects(flags)
    }

    /// Whether logs must hide the word at this position. The name has position 0.
    pub fn may_be_secret(&self, position: usize) -> bool {
        self.secrets_from.is_some_and(|first| position >= first)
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

/// Why words do not match a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupError {
    Empty,
    Unknown,
    /// With the container.
    UnknownSubcommand(&'static Command),
    WrongArity(&'static Command),
}

impl LookupError {
    fn reply(self, words: &[Bytes]) -> Value {
        match self {
            LookupError::Empty => Value::error("the command is empty"),
            LookupError::Unknown => unknown(words),
            LookupError::UnknownSubcommand(container) => Value::error(format_args!(
                "unknown subcommand '{}'. Try {} HELP.",
                shown(&words[1]),
                container.name.to_uppercase()
            )),
            LookupError::WrongArity(command) => wrong_arity(command.name),
        }
    }
}

fn unknown(words: &[Bytes]) -> Value {
    let mut start = String::new();
    for word in &words[1..] {
        let Some(space @ 1..) = 128usize.checked_sub(start.len()) else { break };
        start += &format!("'{}' ", shown(&word[..word.len().min(space)]));
    }
    if words[0].eq_ignore_ascii_case(b"sentinel") {
        start += "(this is the Redis port: Sentinel clients need the port of --sentinel-addr)";
    }
    if words[0].get(..3).is_some_and(|family| family.eq_ignore_ascii_case(b"ft.")) {
        start += "(docs/guides/search.md lists the FT commands that are supported)";
    }
    Value::error(format_args!(
        "unknown command '{}', with args beginning with: {start}",
        shown(&words[0])
    ))
}
