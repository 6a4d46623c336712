//! Describes commands: `COMMAND`, the help of containers, and the table in
//! docs/reference/redis-commands.md.

use super::{Command, Module, NONE, commands};
use crate::arguments::{Arguments, NAMES_MAX, ParseResult, is, shown, syntax_error};
use crate::{Flags, Parsed};
use flotilla_api::redis::{Pattern, Value};

commands! {
    "server" {
        "command", -1, NONE, [CONTAINER, VERBOSE], "",
            "Describes all commands", Parse(info);
        "command|count", 2, NONE, [VERBOSE], "",
            "Counts the commands", Parse(count);
        "command|info", -2, NONE, [VERBOSE], "[name...]",
            "Returns arity, flags and keys of commands", Parse(info);
        "command|docs", -2, NONE, [VERBOSE], "[name...]",
            "Returns the help of commands", Parse(docs);
        "command|getkeys", -3, NONE, [VERBOSE], "command [arg...]",
            "Returns the keys of a command", Parse(keys);
        "command|list", -2, NONE, [VERBOSE],
            "[FILTERBY PATTERN|ACLCAT|MODULE value]", "Returns the names of commands", Parse(list);
        "command|help", 2, NONE, [HELP, VERBOSE], "",
            "Lists the subcommands", Parse(help);
    }
}

impl Command {
    /// The table in docs/reference/redis-commands.md.
    pub fn markdown_table() -> String {
        let commands =
            Command::all().filter(|command| !command.has(Flags::CONTAINER | Flags::HELP));
        let rows: String = commands
            .map(|command| {
                format!("| `{}` | {} |\n", command.synopsis().replace('|', "\\|"), command.summary)
            })
            .collect();
        format!("| Command | Effect |\n|---|---|\n{rows}")
    }

    fn synopsis(&self) -> String {
        format!("{} {}", self.name.replace('|', " ").to_uppercase(), self.usage)
            .trim_end()
            .to_owned()
    }

    fn info(&self) -> Value {
        let flags = self
            .listed_flags
            .iter()
            .filter_map(|flag| flag.redis_name())
            .chain(self.keys.are_movable().then_some("movablekeys"))
            .map(Value::Status)
            .collect();
        let mut fields =
            vec![Value::bulk(self.name), Value::Integer(self.arity), Value::Set(flags)];
        fields.extend(self.keys.range.map(Value::Integer));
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
        if self.has(Flags::CONTAINER) {
            fields
                .push(("subcommands", Value::Map(self.subcommands().map(Command::docs).collect())));
        } else if !self.usage.is_empty() {
            fields.push(("arguments", Value::Array(self.usage.split(' ').map(argument).collect())));
        }
        (self.name, Value::Map(fields))
    }
}

/// The commands that the arguments name, or else all.
fn selected(arguments: &Arguments) -> Vec<Option<&'static Command>> {
    match arguments.words {
        [] => Command::all().filter(|command| !command.is_subcommand()).map(Some).collect(),
        names => names.iter().take(NAMES_MAX).map(|name| Command::named(name)).collect(),
    }
}

fn count(arguments: &Arguments) -> ParseResult {
    Ok(Parsed::Reply(Value::Integer(selected(arguments).len() as i64)))
}

fn info(arguments: &Arguments) -> ParseResult {
    Ok(Parsed::Reply(Value::Array(
        selected(arguments)
            .into_iter()
            .map(|command| command.map_or(Value::Null, Command::info))
            .collect(),
    )))
}

fn docs(arguments: &Arguments) -> ParseResult {
    Ok(Parsed::Reply(Value::Map(
        selected(arguments).into_iter().flatten().map(Command::docs).collect(),
    )))
}

fn keys(Arguments { words, .. }: &Arguments) -> ParseResult {
    let command = Command::find(words).map_err(|_| match Command::named(&words[0]) {
        Some(_) => Value::error("Invalid number of arguments specified for command"),
        None => Value::error("Invalid command specified"),
    })?;
    let keys: Vec<_> = command.keys(words).cloned().map(Value::Bulk).collect();
    if !keys.is_empty() || command.has(Flags::RUNS_SCRIPT) {
        Ok(Parsed::Reply(Value::Array(keys)))
    } else if command.keys.are_movable() {
        Err(Value::error("Invalid arguments specified for command"))
    } else {
        Err(Value::error("The command has no key arguments"))
    }
}

fn list(arguments: &Arguments) -> ParseResult {
    let mut commands: Vec<_> = Command::all().collect();
    match arguments.words {
        [] => {}
        [option, ..] if !is(option, "filterby") => return Err(syntax_error()),
        [_, filter, name] if is(filter, "module") => {
            let module = Module::all().find(|module| is(name, module.name));
            commands.retain(|command| module.is_some_and(|module| module.group == command.group));
        }
        [_, filter, category] if is(filter, "aclcat") => {
            let category = shown(category).to_lowercase();
            commands.retain(|command| command.has_category(&category));
        }
        [_, filter, pattern] if is(filter, "pattern") => {
            let pattern = Pattern::parse(&pattern.to_ascii_lowercase())?;
            commands.retain(|command| pattern.matches(command.name.as_bytes()));
        }
        _ => return Err(syntax_error()),
    }
    let names = commands.iter().map(|command| Value::bulk(command.name));
    Ok(Parsed::Reply(Value::Array(names.collect())))
}

pub(crate) fn help(arguments: &Arguments) -> ParseResult {
    let container = arguments.name.trim_end_matches("help");
    let title = format!(
        "{} <subcommand> [<arg> ...]. Subcommands are:",
        container.trim_end_matches('|').to_uppercase()
    );
    let lines = Command::all()
        .filter(|command| command.name.starts_with(container))
        .map(|command| format!("{}: {}", command.synopsis(), command.summary));
    Ok(Parsed::Reply(Value::Array([title].into_iter().chain(lines).map(Value::bulk).collect())))
}

#[cfg(test)]
mod tests {
    #[test]
    fn docs_list_all_commands() {
        let table = super::Command::markdown_table();
        assert!(
            include_str!("../../../../docs/reference/redis-commands.md").contains(&table),
            "docs/reference/redis-commands.md needs this table:\n{table}"
        );
    }
}
