//! Libraries of functions (decision 74).
//!
//! A function could change the local variables of its library, but a run must leave no trace. So
//! each call first runs the compiled code of the library again, which creates them afresh.

use crate::library::Registration;
use crate::script::{error_message, reply_of};
use crate::source::{check_name, split_library};
use crate::vm::{Error, Lua, Register, Result, State};
use crate::{COMPILE_ERROR, Failure, Host, Mode, Script, globals};
use bytes::Bytes;
use flotilla_api::redis::Value;
use std::collections::BTreeSet;

/// Their positions are stored. Only the first has an effect.
pub const FUNCTION_FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A function as its library has registered it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Function {
    pub name: String,
    pub description: Option<Vec<u8>>,
    /// One bit for each of [`FUNCTION_FLAGS`].
    pub flags: u8,
}

impl Function {
    pub fn mode(&self) -> Mode {
        if self.flags & 1 == 0 { Mode::Writes } else { Mode::NoWrites }
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Function>() + self.name.len() + self.description.as_ref().map_or(0, Vec::len)
    }
}

impl Script {
    /// Like [`Script::compile`], for a text that begins with `#!lua name=...`.
    pub fn compile_library(
        text: &[u8],
        bytes_max: usize,
        host: &mut dyn Host,
    ) -> Result<Script, Failure> {
        let invalid = |message| Failure::Invalid(Value::error(message));
        let (_, code) = split_library(text).map_err(invalid)?;
        let mut state = State::new("user_function", bytes_max);
        let functions = state.enter(host, |lua| list_functions(lua, code))?.map_err(invalid)?;
        check_functions(&functions).map_err(invalid)?;
        Ok(Script::new(state, Mode::Undeclared, functions))
    }

    /// Like [`Script::run`], for the function at this position of [`Script::functions`].
    pub fn call(
        &mut self,
        host: &mut dyn Host,
        position: usize,
        keys: &[Bytes],
        arguments: &[Bytes],
    ) -> Result<Value, Failure> {
        assert!(position < self.functions().len());
        self.enter(host, |lua| {
            register(lua, Registration::Selecting { wanted: position, position: 0 })?;
            globals::switch_to(lua, Register::Globals)?;
            let result = lua.call_stored(Register::Callback, &[keys, arguments]);
            let reply = reply_of(lua, result)?;
            drop_callback(lua)?;
            Ok(reply)
        })
    }
}

fn list_functions(lua: &mut Lua, code: &[u8]) -> Result<Vec<Function>, String> {
    let mut load = || {
        globals::install(lua)?;
        globals::install_for_loading(lua)?;
        lua.compile(code)?;
        lua.store(Register::Script);
        let listed = register(lua, Registration::Listing { functions: Vec::new(), bytes: 0 })?;
        drop_callback(lua)?;
        Ok(listed)
    };
    match load() {
        Ok(Registration::Listing { functions, .. }) => Ok(functions),
        Ok(_) => unreachable!("only an error ends the listing"),
        Err(Error::Message(message)) => Err(format!("{COMPILE_ERROR} function: {message}")),
        Err(Error::Raised) => {
            Err(format!("Error registering functions: {}", error_message(lua).unwrap_or_default()))
        }
        // The state reports the limit instead.
        Err(Error::Final) => Ok(Vec::new()),
    }
}

/// Runs the code outside of the functions. It has no input, so each run does the same.
fn register(lua: &mut Lua, registration: Registration) -> Result<Registration> {
    globals::switch_to(lua, Register::LoadGlobals)?;
    lua.settings().registration = registration;
    lua.call_stored(Register::Script, &[])?;
    Ok(std::mem::take(&mut lua.settings().registration))
}

/// Turns the variables of the library into garbage.
fn drop_callback(lua: &mut Lua) -> Result<()> {
    lua.push_nil()?;
    lua.store(Register::Callback);
    Ok(())
}

fn check_functions(functions: &[Function]) -> Result<(), String> {
    let mut names = BTreeSet::new();
    for function in functions {
        check_name("Function", &function.name)?;
        if !names.insert(function.name.to_ascii_lowercase()) {
            return Err("Function already exists in the library".to_owned());
        }
    }
    if functions.is_empty() { Err("No functions registered".to_owned()) } else { Ok(()) }
}
