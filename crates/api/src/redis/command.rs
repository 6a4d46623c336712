//! One row of the table of commands: how it is found, parsed and described.

use super::call::{Arguments, NAMES_MAX, Parsed, is, shown, wrong_arity};
use super::{COMMANDS, Call, Limits, Value};
use bytes::Bytes;

#[derive(Debug)]
pub struct Command {
    /// In lower case. A subcommand is `container|name`.
    pub name: &'static str,
    pub usage: &'static str,
    pub(super) group: &'static str,
    /// The number of words, including the name. A negative one is a minimum.
    pub(super) arity: i64,
    /// The first and the last position of a key, and the step.
    pub(super) keys: [i64; 3],
    /// The flags of Redis, separated by blanks.
    pub(super) flags: &'static str,
    pub(super) summary: &'static str,
    pub(super) parser: fn(&Arguments) -> Parsed,
}

/// The flag of commands with subcommands. Clients do not see it.
const CONTAINER: &str = "container";

impl Command {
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
            command = command
                .subcommands()
                .find(|one| is(word, &one.name[command.name.len() + 1..]))
                .ok_or_else(unknown)?;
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
    pub fn parse(&self, words: &[Bytes], limits: Limits) -> Call {
        let words = &words[1 + usize::from(self.is_subcommand())..];
        (self.parser)(&Arguments { name: self.name, words, limits }).unwrap_or_else(Call::Reply)
    }

    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(' ').any(|own| own == flag)
    }

    /// Whether it runs without credentials.
    pub fn is_public(&self) -> bool {
        self.group == "connection" && self.has_flag("no_auth")
    }

    /// Whether it runs at once after `MULTI`.
    pub fn skips_queue(&self) -> bool {
        matches!(self.name, "multi" | "exec" | "discard" | "watch" | "quit" | "reset")
    }

    /// Whether a small request has a large reply, or a large [`Call`].
    pub fn is_verbose(&self) -> bool {
        matches!(self.group, "server" | "cluster")
            || matches!(self.name, "client|info" | "client|help" | "client|getname")
    }

    /// The table in docs/redis.md.
    pub fn markdown_table() -> String {
        let commands = COMMANDS
            .iter()
            .filter(|command| command.flags != CONTAINER && !command.name.ends_with("|help"));
        let rows: String = commands
            .map(|command| {
                format!("| `{}` | {} |\n", command.synopsis().replace('|', "\\|"), command.summary)
            })
            .collect();
        format!("| Command | Effect |\n|---|---|\n{rows}")
    }

    fn named(name: &[u8]) -> Option<&'static Command> {
        COMMANDS.iter().find(|command| is(name, command.name))
    }

    fn is_subcommand(&self) -> bool {
        self.name.as_bytes().contains(&b'|')
    }

    fn subcommands(&self) -> impl Iterator<Item = &'static Command> {
        COMMANDS.iter().filter(|other| {
            other.name.strip_prefix(self.name).is_some_and(|rest| rest.starts_with('|'))
        })
    }

    fn synopsis(&self) -> String {
        format!("{} {}", self.name.replace('|', " ").to_uppercase(), self.usage)
            .trim_end()
            .to_owned()
    }

    fn info(&self) -> Value {
        let flags = self
            .flags
            .split_whitespace()
            .filter(|flag| *flag != CONTAINER)
            .map(Value::Status)
            .collect();
        let mut fields =
            vec![Value::bulk(self.name), Value::Integer(self.arity), Value::Set(flags)];
        fields.extend(self.keys.map(Value::Integer));
        // Categories, tips and key specifications.
        fields.extend([const { Value::Set(Vec::new()) }; 3]);
        fields.push(Value::Array(self.subcommands().map(Command::info).collect()));
        Value::Array(fields)
    }

    fn docs(&self) -> (&'static str, Value) {
        let mut fields = vec![
            ("summary", Value::bulk(self.summary)),
            ("since", Value::bulk("1.0.0")),
            ("group", Value::bulk(self.group)),
        ];
        // `redis-cli` shows them as hints.
        let argument =
            |word| Value::Map(vec![("name", Value::bulk(word)), ("type", Value::bulk("string"))]);
        if self.flags == CONTAINER {
            fields
                .push(("subcommands", Value::Map(self.subcommands().map(Command::docs).collect())));
        } else if !self.usage.is_empty() {
            fields.push(("arguments", Value::Array(self.usage.split(' ').map(argument).collect())));
        }
        (self.name, Value::Map(fields))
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

/// The commands that the arguments name, or else all.
fn selected(arguments: &Arguments) -> Vec<Option<&'static Command>> {
    match arguments.words {
        [] => COMMANDS.iter().filter(|command| !command.is_subcommand()).map(Some).collect(),
        names => names.iter().take(NAMES_MAX).map(|name| Command::named(name)).collect(),
    }
}

pub(super) fn count(arguments: &Arguments) -> Parsed {
    Ok(Call::Reply(Value::Integer(selected(arguments).len() as i64)))
}

pub(super) fn info(arguments: &Arguments) -> Parsed {
    Ok(Call::Reply(Value::Array(
        selected(arguments)
            .into_iter()
            .map(|command| command.map_or(Value::Null, Command::info))
            .collect(),
    )))
}

pub(super) fn docs(arguments: &Arguments) -> Parsed {
    Ok(Call::Reply(Value::Map(
        selected(arguments).into_iter().flatten().map(Command::docs).collect(),
    )))
}

pub(super) fn help(arguments: &Arguments) -> Parsed {
    let container = arguments.name.trim_end_matches("help");
    let title = format!(
        "{} <subcommand> [<arg> ...]. Subcommands are:",
        container.trim_end_matches('|').to_uppercase()
    );
    let lines = COMMANDS
        .iter()
        .filter(|command| command.name.starts_with(container))
        .map(|command| format!("{}: {}", command.synopsis(), command.summary));
    Ok(Call::Reply(Value::Array([title].into_iter().chain(lines).map(Value::bulk).collect())))
}
