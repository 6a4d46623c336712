//! `EVAL` and its variants (docs/reference/scripts.md).

pub mod functions;
mod host;
mod states;
#[cfg(test)]
mod tests;

pub use states::Scripts;

use crate::arguments::{Arguments, integer};
use crate::table::{NONE, commands};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_lua::{Failure, Script, parse_sha1, sha1};
use host::CallHost;
use states::Code;

commands! { "scripting" {
    "eval", -3, NONE.and_counted(2),
        [NO_SCRIPT, STALE, MAY_REPLICATE, NO_MANDATORY_KEYS, SCRIPTING, RUNS_SCRIPT],
        "script numkeys [key...] [arg...]", "Runs a Lua script", Run(eval);
    "evalsha", -3, NONE.and_counted(2),
        [NO_SCRIPT, STALE, MAY_REPLICATE, NO_MANDATORY_KEYS, SCRIPTING, RUNS_SCRIPT, BY_SHA],
        "sha1 numkeys [key...] [arg...]", "Runs a loaded script", Run(evalsha);
    "eval_ro", -3, NONE.and_counted(2),
        [READ_ONLY, NO_SCRIPT, STALE, NO_MANDATORY_KEYS, SCRIPTING, RUNS_SCRIPT],
        "script numkeys [key...] [arg...]", "Runs a Lua script that only reads", Run(eval);
    "evalsha_ro", -3, NONE.and_counted(2),
        [READ_ONLY, NO_SCRIPT, STALE, NO_MANDATORY_KEYS, SCRIPTING, RUNS_SCRIPT, BY_SHA],
        "sha1 numkeys [key...] [arg...]", "Runs a loaded script that only reads", Run(evalsha);
}}

/// Compiles a text, and fails if it is not a script.
pub(crate) fn check(cx: &mut Context, text: &Bytes) -> Result<(), Stop> {
    let sha = name_of(cx, text)?;
    cx.scripts().with(&mut CallHost::new(cx), Code::Script(sha), Some(text), |_, _| Ok(()))
}

fn name_of(cx: &mut Context, text: &[u8]) -> Result<[u8; 20], Stop> {
    cx.charge(text.len() / 8)?;
    Ok(sha1(text))
}

fn eval(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let text = &arguments.words[0];
    let sha = name_of(cx, text)?;
    run(cx, arguments, sha, Some(text))
}

fn evalsha(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let Some(sha) = parse_sha1(&arguments.words[0]) else {
        return Err(Value::Error("NOSCRIPT No matching script. Please use EVAL.".into()).into());
    };
    run(cx, arguments, sha, cx.script_text(&sha))
}

/// A script that raises an error returns `Ok`, so its earlier writes stay, as in Redis.
fn run(
    cx: &mut Context,
    arguments: &Arguments,
    sha: [u8; 20],
    text: Option<&Bytes>,
) -> Result<Value, Stop> {
    let (keys, others) = split_keys(arguments, integer(&arguments.words[1])?)?;
    enter(cx, Code::Script(sha), text, |script, host| {
        host.set_mode(script.mode(), arguments.name)?;
        script.run(host, keys, others)
    })
}

/// The keys and the other arguments of a script or function.
fn split_keys<'a>(
    arguments: &Arguments<'a>,
    key_count: i64,
) -> Result<(&'a [Bytes], &'a [Bytes]), Stop> {
    let Ok(key_count) = usize::try_from(key_count) else {
        return Err(Stop::error("Number of keys can't be negative"));
    };
    let parts = arguments.words[2..].split_at_checked(key_count);
    parts.ok_or_else(|| Stop::error("Number of keys can't be greater than number of args"))
}

fn enter<T>(
    cx: &mut Context,
    code: Code,
    text: Option<&Bytes>,
    body: impl FnOnce(&mut Script, &mut CallHost) -> Result<T, Failure>,
) -> Result<T, Stop> {
    let space = cx.space();
    let protocol = cx.protocol();
    let result = cx.scripts().with(&mut CallHost::new(cx), code, text, body);
    // `SELECT` and `redis.setresp` last until the end of the script.
    cx.set_space(space);
    cx.set_protocol(protocol);
    result
}
