//! Compiles and runs a script.

use crate::vm::{Error, Item, Lua, Register, Result, State, TOP};
use crate::{Function, Host, Mode, globals, replies, source};
use bytes::Bytes;
use flotilla_api::redis::Value;

/// The start of the error message for a script that does not compile.
pub const COMPILE_ERROR: &str = "Error compiling";

/// A run that has allocated more than this collects its garbage before it returns.
const GARBAGE_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The text is not a script. This is the error reply.
    Invalid(Value),
    /// The host has stopped the run.
    Stopped,
    /// The script has exceeded its memory. It must be compiled again before it runs again.
    OutOfMemory,
}

/// A compiled script, or a compiled library of functions.
pub struct Script {
    state: State,
    mode: Mode,
    compiled_bytes: usize,
    functions: Vec<Function>,
    function_bytes: usize,
}

impl Script {
    /// `bytes_max` limits the memory of the state, now and in each run.
    pub fn compile(text: &[u8], bytes_max: usize, host: &mut dyn Host) -> Result<Script, Failure> {
        let invalid = |message| Failure::Invalid(Value::error(message));
        let (mode, code) = source::split(text).map_err(invalid)?;
        let mut state = State::new("user_script", bytes_max);
        let result = state.enter(host, |lua| {
            globals::install(lua)?;
            lua.compile(code)?;
            lua.store(Register::Script);
            Ok(())
        })?;
        if let Err(Error::Message(message)) = result {
            return Err(invalid(format!("{COMPILE_ERROR} script (new function): {message}")));
        }
        Ok(Script::new(state, mode, Vec::new()))
    }

    pub(crate) fn new(mut state: State, mode: Mode, functions: Vec<Function>) -> Script {
        state.collect_garbage();
        let function_bytes = functions.iter().map(Function::bytes).sum();
        let compiled_bytes = state.bytes() + function_bytes;
        Script { state, mode, compiled_bytes, functions, function_bytes }
    }

    /// Empty unless this is a library.
    pub fn functions(&self) -> &[Function] {
        &self.functions
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// The memory of the state.
    pub fn bytes(&self) -> usize {
        self.state.bytes() + self.function_bytes
    }

    /// Returns the reply, which is [`Value::Error`] if the script has raised an error.
    pub fn run(
        &mut self,
        host: &mut dyn Host,
        keys: &[Bytes],
        arguments: &[Bytes],
    ) -> Result<Value, Failure> {
        assert!(self.functions.is_empty(), "a library is not a script");
        self.enter(host, |lua| {
            globals::begin_run(lua, keys, arguments)?;
            let result = lua.call_stored(Register::Script, &[]);
            let reply = reply_of(lua, result)?;
            globals::end_run(lua)?;
            Ok(reply)
        })
    }

    pub(crate) fn enter(
        &mut self,
        host: &mut dyn Host,
        body: impl FnOnce(&mut Lua) -> Result<Value>,
    ) -> Result<Value, Failure> {
        let result = self.state.enter(host, |lua| {
            lua.push_nil()?;
            lua.store(Register::Names);
            body(lua)
        });
        let has_garbage = self.bytes() > 2 * self.compiled_bytes + GARBAGE_BYTES_MAX;
        if has_garbage && !matches!(result, Err(Failure::OutOfMemory)) {
            self.state.collect_garbage();
        }
        // Outside of the script's own code, only the stack can fail.
        Ok(result?.unwrap_or_else(|_| replies::too_deep()))
    }
}

/// The reply for a call that has left its result or its error at the top of the stack.
pub(crate) fn reply_of(lua: &mut Lua, result: Result<()>) -> Result<Value> {
    match result {
        Ok(()) => replies::pop(lua),
        Err(Error::Raised) => {
            let mut text = error_message(lua)?;
            if let Some(line) = lua.error_line() {
                text += &format!(" script: on @{}:{line}.", lua.chunk());
            }
            Ok(Value::Error(text))
        }
        Err(error) => Err(error),
    }
}

/// The error at the top of the stack, with its code.
pub(crate) fn error_message(lua: &mut Lua) -> Result<String> {
    let is_table = lua.item(TOP) == Item::Table;
    if is_table {
        lua.get_field(TOP, "err")?;
    }
    let text = match (lua.text(TOP).map(replies::error_text), is_table) {
        (Some(text), true) => text,
        (None, true) => "ERR unknown error".into(),
        (Some(text), false) => format!("ERR {text}"),
        (None, false) => match lua.item(TOP) {
            Item::Boolean(value) => format!("ERR {value}"),
            other => format!("ERR {}", other.type_name()),
        },
    };
    Ok(text)
}
