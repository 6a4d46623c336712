//! The commands that list, count or delete all keys.

use crate::Call::{self, Keyspace};
use crate::KeyspaceCall;
use crate::arguments::{Arguments, Parsed, integer, is, shown, syntax_error};
use crate::table::{NONE, commands};
use flotilla_api::redis::{Pattern, Value};

commands! {
    "generic" {
        "keys", 2, NONE, "readonly no_multi", "pattern",
            "Returns all matching keys",
            Parse(|a| Ok(Keyspace(KeyspaceCall::Keys(Pattern::parse(&a.words[0])?))));
        "scan", -2, NONE, "readonly no_multi", "cursor [MATCH pattern] [COUNT count] [TYPE type]",
            "Returns the next keys", Parse(scan);
        "randomkey", 1, NONE, "readonly no_multi", "",
            "Returns a random key", Parse(|_| Ok(Keyspace(KeyspaceCall::RandomKey)));
    }
    "server" {
        "dbsize", 1, NONE, "readonly no_multi", "",
            "Counts the keys of the cluster", Parse(|_| Ok(Keyspace(KeyspaceCall::Count)));
        "flushall", -1, NONE, "write no_multi", "[ASYNC|SYNC]",
            "Deletes all keys of the cluster", Parse(flush);
        "flushdb", -1, NONE, "write no_multi", "[ASYNC|SYNC]",
            "The same as FLUSHALL", Parse(flush);
    }
}

fn flush(Arguments { words, .. }: &Arguments) -> Parsed {
    let is_valid =
        words.len() < 2 && words.iter().all(|mode| is(mode, "sync") || is(mode, "async"));
    if is_valid { Ok(Call::Keyspace(KeyspaceCall::Flush)) } else { Err(syntax_error()) }
}

fn scan(Arguments { words, .. }: &Arguments) -> Parsed {
    let cursor = shown(&words[0]).parse().map_err(|_| Value::error("invalid cursor"))?;
    let (mut pattern, mut count, mut wants_strings) = (&b"*"[..], 10, true);
    for pair in words[1..].chunks(2) {
        match pair {
            [option, word] if is(option, "match") => pattern = word,
            [option, word]
                if is(option, "count")
                    && let number @ 1.. = integer(word)? =>
            {
                count = number as u64
            }
            [option, word] if is(option, "type") => wants_strings = is(word, "string"),
            _ => return Err(syntax_error()),
        }
    }
    Ok(match wants_strings {
        true => {
            Call::Keyspace(KeyspaceCall::Scan { cursor, pattern: Pattern::parse(pattern)?, count })
        }
        false => Call::Reply(Value::Array(vec![Value::bulk(0), Value::Array(Vec::new())])),
    })
}
