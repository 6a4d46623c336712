//! All commands. The check of arguments, `COMMAND`, the help, docs/redis.md and the tests use this
//! table.
//!
//! The rights that a command needs follow from the operations that its parser returns.

use super::Call::{Connection, Exec, Keyspace, Reply, Server, SetIfAbsent, Watch};
use super::call::*;
use super::command::{count, docs, help, info};
use super::expiry::Unit::{Millis, Seconds, UnixMillis, UnixSeconds};
use super::expiry::{expire, persist};
use super::strings::*;
use super::{Command, Pattern, Shape, Value};
use flotilla_types::Operation::{Get, Head};
use flotilla_types::Slot;

// The positions of keys.
const NONE: [i64; 3] = [0, 0, 0];
const ONE: [i64; 3] = [1, 1, 1];
const ALL: [i64; 3] = [1, -1, 1];
const PAIRS: [i64; 3] = [1, -1, 2];

macro_rules! commands {
    ($($group:literal {$(
        $name:literal, $arity:literal, $keys:ident, $flags:literal, $usage:literal,
        $summary:literal, $f:expr;
    )+})+) => {
        /// The most frequent ones first.
        pub static COMMANDS: &[Command] = &[$($(
            Command {
                name: $name,
                group: $group,
                arity: $arity,
                keys: $keys,
                flags: $flags,
                usage: $usage,
                summary: $summary,
                parser: $f,
            },
        )+)+];
    };
}

// Name, arity, keys, flags, usage, summary, parser.
commands! {
    "string" {
        "get", 2, ONE, "readonly fast", "key",
            "Returns the value", |a| a.each(Get, Shape::Value);
        "set", -3, ONE, "write denyoom", "key value [NX|XX] [GET] [EX|PX|EXAT|PXAT time|KEEPTTL]",
            "Sets the value", set;
        "setnx", 3, ONE, "write denyoom fast", "key value",
            "Sets the value if the key is absent", setnx;
        "setex", 4, ONE, "write denyoom", "key seconds value",
            "Sets the value and the time to live", |a| setex(a, Seconds);
        "psetex", 4, ONE, "write denyoom", "key milliseconds value",
            "Sets the value and the time to live", |a| setex(a, Millis);
        "getset", 3, ONE, "write denyoom fast", "key value",
            "Sets the value and returns the old one", getset;
        "getdel", 2, ONE, "write fast", "key",
            "Deletes the key and returns its value",
            |a| plan(vec![Get(a.key()?), delete(a.key()?)], Shape::Value);
        "getex", -2, ONE, "write fast", "key [EX|PX|EXAT|PXAT time|PERSIST]",
            "Returns the value and changes the time to live", getex;
        "mget", -2, ALL, "readonly fast", "key...",
            "Returns several values as of one moment", |a| a.each(Get, Shape::Values);
        "mset", -3, PAIRS, "write denyoom", "key value...",
            "Sets several values atomically", |a| plan(puts(a)?, Shape::Stored);
        "msetnx", -3, PAIRS, "write denyoom", "key value...",
            "Sets several values if all keys are absent", |a| puts(a).map(SetIfAbsent);
        "strlen", 2, ONE, "readonly fast", "key",
            "Returns the length of the value", |a| a.each(Head, Shape::Length);
        "append", 3, ONE, "write denyoom fast", "key value",
            "Appends to the value", |a| splice(a, None, &a.words[1]);
        "getrange", 4, ONE, "readonly", "key start end",
            "Returns a part of the value", getrange;
        "setrange", 4, ONE, "write denyoom", "key offset value",
            "Overwrites a part of the value", setrange;
        "incr", 2, ONE, "write denyoom fast", "key",
            "Adds 1", |a| increment(a, 1);
        "incrby", 3, ONE, "write denyoom fast", "key amount",
            "Adds an integer", |a| increment(a, 1);
        "decr", 2, ONE, "write denyoom fast", "key",
            "Subtracts 1", |a| increment(a, -1);
        "decrby", 3, ONE, "write denyoom fast", "key amount",
            "Subtracts an integer", |a| increment(a, -1);
        "incrbyfloat", 3, ONE, "write denyoom fast", "key number",
            "Adds a floating-point number", add_float;
    }
    "generic" {
        "del", -2, ALL, "write", "key...",
            "Deletes keys atomically", |a| a.each(delete, Shape::Count);
        "unlink", -2, ALL, "write fast", "key...",
            "The same as DEL", |a| a.each(delete, Shape::Count);
        "exists", -2, ALL, "readonly fast", "key...",
            "Counts the keys that exist", |a| a.each(Head, Shape::Count);
        "touch", -2, ALL, "readonly fast", "key...",
            "The same as EXISTS", |a| a.each(Head, Shape::Count);
        "type", 2, ONE, "readonly fast", "key",
            "Returns string or none", |a| a.each(Head, Shape::Type);
        "expire", -3, ONE, "write fast", "key seconds [NX|XX|GT|LT]",
            "Sets the time to live", |a| expire(a, Seconds);
        "pexpire", -3, ONE, "write fast", "key milliseconds [NX|XX|GT|LT]",
            "Sets the time to live", |a| expire(a, Millis);
        "expireat", -3, ONE, "write fast", "key unix-seconds [NX|XX|GT|LT]",
            "Sets the deadline", |a| expire(a, UnixSeconds);
        "pexpireat", -3, ONE, "write fast", "key unix-milliseconds [NX|XX|GT|LT]",
            "Sets the deadline", |a| expire(a, UnixMillis);
        "ttl", 2, ONE, "readonly fast", "key",
            "Returns the time to live in seconds", |a| a.each(Head, Shape::Ttl { unit_ms: 1000 });
        "pttl", 2, ONE, "readonly fast", "key",
            "Returns the time to live in milliseconds", |a| a.each(Head, Shape::Ttl { unit_ms: 1 });
        "expiretime", 2, ONE, "readonly fast", "key",
            "Returns the deadline in seconds", |a| a.each(Head, Shape::Deadline { unit_ms: 1000 });
        "pexpiretime", 2, ONE, "readonly fast", "key",
            "Returns the deadline in milliseconds",
            |a| a.each(Head, Shape::Deadline { unit_ms: 1 });
        "persist", 2, ONE, "write fast", "key",
            "Removes the deadline", |a| a.each(persist, Shape::Changed);
        "keys", 2, NONE, "readonly no_multi", "pattern",
            "Returns all matching keys",
            |a| Ok(Keyspace(KeyspaceCall::Keys(Pattern::parse(&a.words[0])?)));
        "scan", -2, NONE, "readonly no_multi", "cursor [MATCH pattern] [COUNT count] [TYPE type]",
            "Returns the next keys", scan;
        "randomkey", 1, NONE, "readonly no_multi", "",
            "Returns a random key", |_| Ok(Keyspace(KeyspaceCall::RandomKey));
        "wait", 3, NONE, "", "replicas timeout",
            "Returns at once: acknowledged writes are on a majority", wait;
    }
    "transactions" {
        "multi", 1, NONE, "fast", "",
            "Begins to queue commands", |_| Ok(Connection(ConnectionCall::Multi));
        "exec", 1, NONE, "", "",
            "Runs the queued commands atomically", |_| Ok(Exec);
        "discard", 1, NONE, "fast", "",
            "Drops the queued commands", |_| Ok(Connection(ConnectionCall::Discard));
        "watch", -2, ALL, "fast", "key...",
            "Makes EXEC fail if one of the keys changes",
            |a| a.operations(1, |key, _| Ok(Head(key))).map(Watch);
        "unwatch", 1, NONE, "fast", "",
            "Forgets the watched keys", |_| Ok(Connection(ConnectionCall::Unwatch));
    }
    "connection" {
        "ping", -1, NONE, "fast", "[message]",
            "Returns PONG, or the message", ping;
        "echo", 2, NONE, "fast", "message",
            "Returns the message", ping;
        "hello", -1, NONE, "fast no_auth", "[2|3 [AUTH user token] [SETNAME name]]",
            "Selects the protocol version", hello;
        "auth", -2, NONE, "fast no_auth", "[user] token",
            "Authenticates the connection", auth;
        "select", 2, NONE, "fast", "0",
            "Selects the only database", select;
        "quit", -1, NONE, "fast no_auth", "",
            "Closes the connection", |_| Ok(Connection(ConnectionCall::Quit));
        "reset", 1, NONE, "fast no_auth", "",
            "Resets the connection", |_| Ok(Connection(ConnectionCall::Reset));
        "client", -2, NONE, "container", "",
            "Commands for this connection", help;
        "client|id", 2, NONE, "", "",
            "Returns the number of the connection", |_| Ok(Connection(ConnectionCall::Id));
        "client|info", 2, NONE, "", "",
            "Describes the connection", |_| Ok(Connection(ConnectionCall::Info));
        "client|getname", 2, NONE, "", "",
            "Returns the name of the connection", |_| Ok(Connection(ConnectionCall::GetName));
        "client|setname", 3, NONE, "", "name",
            "Names the connection",
            |a| Ok(Connection(ConnectionCall::SetName(name(&a.words[0], "Client names")?)));
        "client|setinfo", 4, NONE, "", "LIB-NAME|LIB-VER value",
            "Names the client library", set_info;
        "client|help", 2, NONE, "", "",
            "Lists the subcommands", help;
    }
    "server" {
        "dbsize", 1, NONE, "readonly no_multi", "",
            "Counts the keys of the cluster", |_| Ok(Keyspace(KeyspaceCall::Count));
        "flushall", -1, NONE, "write no_multi", "[ASYNC|SYNC]",
            "Deletes all keys of the cluster", flush;
        "flushdb", -1, NONE, "write no_multi", "[ASYNC|SYNC]",
            "The same as FLUSHALL", flush;
        "info", -1, NONE, "", "[section...]",
            "Describes the node",
            |a| Ok(Server(ServerCall::Info(a.words.iter().take(NAMES_MAX).cloned().collect())));
        "time", 1, NONE, "fast", "",
            "Returns the time of the node", |_| Ok(Server(ServerCall::Time));
        "config", -2, NONE, "container", "",
            "Commands for settings", help;
        "config|get", -3, NONE, "", "pattern...",
            "Returns the settings that clients ask for", config;
        "config|help", 2, NONE, "", "",
            "Lists the subcommands", help;
        "command", -1, NONE, "container", "",
            "Describes all commands", info;
        "command|count", 2, NONE, "", "",
            "Counts the commands", count;
        "command|info", -2, NONE, "", "[name...]",
            "Returns arity, flags and keys of commands", info;
        "command|docs", -2, NONE, "", "[name...]",
            "Returns the help of commands", docs;
        "command|help", 2, NONE, "", "",
            "Lists the subcommands", help;
    }
    "cluster" {
        "cluster", -2, NONE, "container", "",
            "Commands for cluster clients", help;
        "cluster|slots", 2, NONE, "", "",
            "Lists the slots with their leaders", |_| Ok(Server(ServerCall::Slots));
        "cluster|shards", 2, NONE, "", "",
            "Lists the nodes with the slots that they lead", |_| Ok(Server(ServerCall::Shards));
        "cluster|nodes", 2, NONE, "", "",
            "The same as text", |_| Ok(Server(ServerCall::Nodes));
        "cluster|info", 2, NONE, "", "",
            "Describes the cluster", |_| Ok(Server(ServerCall::ClusterInfo));
        "cluster|myid", 2, NONE, "", "",
            "Returns the id of the node", |_| Ok(Server(ServerCall::MyId));
        "cluster|keyslot", 3, NONE, "", "key",
            "Returns the slot of a key",
            |a| Ok(Reply(Value::Integer(Slot::of(&a.words[0]).0.into())));
        "cluster|countkeysinslot", 3, NONE, "no_multi", "slot",
            "Counts the keys of a slot", count_in_slot;
        "cluster|help", 2, NONE, "", "",
            "Lists the subcommands", help;
        "readonly", 1, NONE, "fast", "",
            "Has no effect: all reads are linearizable", |_| Ok(Reply(Value::OK));
        "readwrite", 1, NONE, "fast", "",
            "Has no effect", |_| Ok(Reply(Value::OK));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn docs_list_all_commands() {
        let table = super::Command::markdown_table();
        assert!(
            include_str!("../../../../docs/redis.md").contains(&table),
            "docs/redis.md needs this table:\n{table}"
        );
    }
}
