//! `redis`, which is also named `server`.

use super::Member::{self, Function, Number, Text};
use super::one;
use crate::replies::{self, error_text, push_wrapped};
use crate::vm::{Buffer, Error, Item, Lua, Result};
use crate::{sha1, sha1_hex};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value, format_double};

pub(super) const MEMBERS: &[Member] = &[
    Function("call", call),
    Function("pcall", pcall),
    Function("acl_check_cmd", acl_check_cmd),
    Function("error_reply", error_reply),
    Function("status_reply", status_reply),
    Function("log", log),
    Function("setresp", setresp),
    Function("sha1hex", sha1hex),
    Function("set_repl", set_repl),
    Function("replicate_commands", |lua| one(lua.push_boolean(true))),
    // As in Redis outside of its debugger.
    Function("breakpoint", |lua| one(lua.push_boolean(false))),
    Function("debug", |_| Ok(0)),
    Number("LOG_DEBUG", 0.0),
    Number("LOG_VERBOSE", 1.0),
    Number("LOG_NOTICE", 2.0),
    Number("LOG_WARNING", 3.0),
    Number("REPL_NONE", 0.0),
    Number("REPL_AOF", 1.0),
    Number("REPL_REPLICA", 2.0),
    Number("REPL_SLAVE", 2.0),
    Number("REPL_ALL", 3.0),
    Text("REDIS_VERSION", "7.4.0"),
    Number("REDIS_VERSION_NUM", 0x07_04_00 as f64),
];

const WRONG_ARGUMENTS: &[u8] = b"ERR wrong number or type of arguments";

/// Raises `{err = "ERR message"}`.
pub(super) fn raise(lua: &mut Lua, message: &str) -> Error {
    push_wrapped(lua, "err", format!("ERR {message}").as_bytes()).err().unwrap_or(Error::Raised)
}

fn call(lua: &mut Lua) -> Result<usize> {
    let words = words(lua)?;
    let protocol = lua.settings().protocol;
    lua.update_limit();
    let reply = lua.ask(|host| host.call(&words, protocol))?;
    drop(words);
    lua.update_limit();
    replies::push(lua, &reply, protocol)?;
    lua.update_limit();
    if matches!(reply, Value::Error(_)) { Err(Error::Raised) } else { Ok(1) }
}

fn pcall(lua: &mut Lua) -> Result<usize> {
    match call(lua) {
        Err(Error::Raised) => Ok(1),
        result => result,
    }
}

/// The arguments as a command. Numbers keep all their digits; `tostring` would keep 14.
fn words(lua: &mut Lua) -> Result<Vec<Bytes>> {
    let count = lua.argument_count();
    if count == 0 {
        return Err(raise(lua, "Please specify at least one argument for this call"));
    }
    let mut words = Vec::with_capacity(count as usize);
    let mut memory = lua.permit();
    for position in 1..=count {
        words.push(match lua.argument(position) {
            Item::String(bytes) => {
                memory.grow(lua, bytes.len())?;
                Bytes::copy_from_slice(bytes)
            }
            // Also the negative zero.
            Item::Number(0.0) => Bytes::from_static(b"0"),
            Item::Number(number) => format_double(number).into(),
            _ => return Err(raise(lua, "Command arguments must be strings or integers")),
        });
    }
    Ok(words)
}

fn acl_check_cmd(lua: &mut Lua) -> Result<usize> {
    let words = words(lua)?;
    match lua.ask(|host| Ok(host.may_call(&words)))? {
        Some(is_allowed) => one(lua.push_boolean(is_allowed)),
        None => Err(raise(lua, "Invalid command passed to server.acl_check_cmd()")),
    }
}

/// The first of several words is the code of the error.
fn error_reply(lua: &mut Lua) -> Result<usize> {
    let (1, Item::String(text)) = (lua.argument_count(), lua.argument(1)) else {
        return one(push_wrapped(lua, "err", WRONG_ARGUMENTS));
    };
    let text = error_text(text.trim_prefix(b"-"));
    let (code, message) = text.split_once(' ').unwrap_or(("ERR", &text));
    let message = message.trim_start_matches(['\r', '\n']);
    one(push_wrapped(lua, "err", format!("{code} {message}").as_bytes()))
}

fn status_reply(lua: &mut Lua) -> Result<usize> {
    one(match (lua.argument_count(), lua.argument(1)) {
        (1, Item::String(text)) => push_wrapped(lua, "ok", text),
        _ => push_wrapped(lua, "err", WRONG_ARGUMENTS),
    })
}

pub(super) fn log(lua: &mut Lua) -> Result<usize> {
    if lua.argument_count() < 2 {
        return Err(raise(lua, "server.log() requires two arguments or more."));
    }
    let level = match lua.integer(1) {
        Ok(level @ 0..=3) => level as u8,
        Ok(_) => return Err(raise(lua, "Invalid log level.")),
        Err(_) => return Err(raise(lua, "First argument must be a number (log level).")),
    };
    let mut line = Buffer::new(lua);
    for position in 2..=lua.argument_count() {
        let Some(text) = lua.text(position) else { continue };
        if position > 2 {
            line.add(lua, b" ")?;
        }
        line.add(lua, text)?;
    }
    lua.ask(|host| {
        host.log(level, line.bytes());
        Ok(0)
    })
}

fn setresp(lua: &mut Lua) -> Result<usize> {
    if lua.argument_count() != 1 {
        return Err(raise(lua, "server.setresp() requires one argument."));
    }
    lua.settings().protocol = match lua.integer(1) {
        Ok(2) => Protocol::Resp2,
        Ok(3) => Protocol::Resp3,
        _ => return Err(raise(lua, "RESP version must be 2 or 3.")),
    };
    Ok(0)
}

fn sha1hex(lua: &mut Lua) -> Result<usize> {
    if lua.argument_count() != 1 {
        return Err(raise(lua, "wrong number of arguments"));
    }
    let text = lua.text(1).unwrap_or_default();
    lua.charge(20 + text.len() / 8)?;
    one(lua.push_string(sha1_hex(&sha1(text))))
}

/// Only checks its argument: every write is replicated.
fn set_repl(lua: &mut Lua) -> Result<usize> {
    if lua.argument_count() != 1 {
        return Err(raise(lua, "server.set_repl() requires one argument."));
    }
    if !matches!(lua.integer(1), Ok(0..=3)) {
        let text = "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
        return Err(raise(lua, text));
    }
    Ok(0)
}
