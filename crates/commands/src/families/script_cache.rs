//! `SCRIPT`, and the scripts that a command brings or names. The client's node keeps the texts.

use super::script;
use crate::arguments::{Arguments, ParseResult, is};
use crate::table::describe::help;
use crate::table::{NONE, commands};
use crate::{
    Context, Flags, Invocation, Parsed, ScriptCacheCommand, Stop, parse_sha1, sha1, sha1_hex,
};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Transaction, parse_integer};

/// The SHA-1 of a script's text.
pub type ScriptId = [u8; 20];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptUse {
    /// `EVAL`.
    Evaluates(ScriptId, Bytes),
    /// `SCRIPT LOAD`.
    Loads(ScriptId, Bytes),
    /// `EVALSHA`.
    Names(ScriptId),
}

commands! {
    "scripting" {
        "script", -2, NONE, [CONTAINER, SCRIPTING], "",
            "Commands for stored scripts", Parse(help);
        "script|load", 3, NONE, [NO_SCRIPT, SCRIPTING, LOADS_SCRIPT], "script",
            "Stores a script for all nodes, and returns its SHA-1", Run(load);
        "script|exists", -3, NONE, [NO_SCRIPT, SCRIPTING], "sha1...",
            "Returns whether scripts are known", Parse(exists);
        "script|flush", -2, NONE, [NO_SCRIPT, ADMIN, SCRIPTING], "[ASYNC|SYNC]",
            "Deletes all scripts", Parse(flush);
        "script|kill", 2, NONE, [NO_SCRIPT, SCRIPTING], "",
            "Answers NOTBUSY: a script ends at its time limit", Parse(kill);
        "script|help", 2, NONE, [HELP, SCRIPTING], "",
            "Lists the subcommands", Parse(help);
    }
}

impl ScriptUse {
    /// `None` for other commands, and for arguments that the command will refuse.
    pub fn of(Invocation { command, words }: &Invocation) -> Option<ScriptUse> {
        if command.has(Flags::FUNCTIONS) {
            return None;
        }
        let [_, first, second, rest @ ..] = &words[..] else { return None };
        let has_keys =
            || parse_integer(second).is_some_and(|count| (0..=rest.len() as i64).contains(&count));
        if command.has(Flags::BY_SHA) && has_keys() {
            parse_sha1(first).map(ScriptUse::Names)
        } else if command.has(Flags::RUNS_SCRIPT) && has_keys() {
            Some(ScriptUse::Evaluates(sha1(first), first.clone()))
        } else if command.has(Flags::LOADS_SCRIPT) {
            Some(ScriptUse::Loads(sha1(second), second.clone()))
        } else {
            None
        }
    }
}

/// Only compiles the script. That may be slow, so it happens in an executor.
fn load(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let text = &arguments.words[0];
    script::check(cx, text)?;
    Ok(Value::bulk(sha1_hex(&sha1(text))))
}

fn exists(Arguments { words, .. }: &Arguments) -> ParseResult {
    let limit = Transaction::OPERATIONS_MAX;
    if words.len() > limit {
        return Err(Value::error(format_args!("the command names more than {limit} scripts")));
    }
    let ids = words.iter().map(|word| parse_sha1(word)).collect();
    Ok(Parsed::ScriptCache(ScriptCacheCommand::Exists(ids)))
}

fn flush(Arguments { words, .. }: &Arguments) -> ParseResult {
    if words.len() > 1 || !words.iter().all(|mode| is(mode, "sync") || is(mode, "async")) {
        return Err(Value::error("SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    Ok(Parsed::ScriptCache(ScriptCacheCommand::Flush))
}

pub(super) fn kill(_: &Arguments) -> ParseResult {
    Err(Value::Error("NOTBUSY No scripts in execution right now.".to_owned()))
}
