//! The commands that list, count or delete all keys.

use crate::KeyspaceCommand;
use crate::Parsed::{self, Keyspace};
use crate::arguments::{Arguments, ParseResult, integer, is, shown, syntax_error};
use crate::table::{NONE, commands};
use flotilla_api::redis::{Pattern, Value};
use flotilla_types::ValueType;

commands! {
    "generic" {
        "keys", 2, NONE, [READ_ONLY, NO_MULTI], "pattern",
            "Returns all matching keys",
            Parse(|a| Ok(Keyspace(KeyspaceCommand::Keys(Pattern::parse(&a.words[0])?))));
        "scan", -2, NONE, [READ_ONLY, NO_MULTI], "cursor [MATCH pattern] [COUNT count] [TYPE type]",
            "Returns the next keys", Parse(scan);
        "randomkey", 1, NONE, [READ_ONLY, NO_MULTI], "",
            "Returns a random key", Parse(|_| Ok(Keyspace(KeyspaceCommand::RandomKey)));
    }
    "server" {
        "dbsize", 1, NONE, [READ_ONLY, NO_MULTI, VERBOSE], "",
            "Counts the keys of the database", Parse(|_| Ok(Keyspace(KeyspaceCommand::Count)));
        "flushall", -1, NONE, [WRITE, NO_MULTI, FLUSH, VERBOSE], "[ASYNC|SYNC]",
            "Deletes the keys of all databases", Parse(|a| flush(a, KeyspaceCommand::FlushAll));
        "flushdb", -1, NONE, [WRITE, NO_MULTI, FLUSH, VERBOSE], "[ASYNC|SYNC]",
            "Deletes the keys of the database", Parse(|a| flush(a, KeyspaceCommand::FlushDatabase));
    }
}

fn flush(Arguments { words, .. }: &Arguments, call: KeyspaceCommand) -> ParseResult {
    let is_valid =
        words.len() < 2 && words.iter().all(|mode| is(mode, "sync") || is(mode, "async"));
    if is_valid { Ok(Parsed::Keyspace(call)) } else { Err(syntax_error()) }
}

fn scan(Arguments { words, .. }: &Arguments) -> ParseResult {
    let cursor = shown(&words[0]).parse().map_err(|_| Value::error("invalid cursor"))?;
    let mut pattern = &b"*"[..];
    let mut count = 10;
    let mut type_name = None;
    for pair in words[1..].chunks(2) {
        match pair {
            [option, word] if is(option, "match") => pattern = word,
            [option, word]
                if is(option, "count")
                    && let number @ 1.. = integer(word)? =>
            {
                count = number as u64
            }
            [option, word] if is(option, "type") => type_name = Some(word),
            _ => return Err(syntax_error()),
        }
    }
    let value_type = type_name.and_then(|name| ValueType::from_redis_name(name));
    if type_name.is_some() && value_type.is_none() {
        return Ok(Parsed::Reply(Value::Array(vec![Value::bulk(0), Value::Array(Vec::new())])));
    }
    let pattern = Pattern::parse(pattern)?;
    Ok(Keyspace(KeyspaceCommand::Scan { cursor, pattern, count, value_type }))
}
