//! `redis` as a library sees it while it registers its functions.

use super::Member;
use super::redis::{self, raise};
use crate::function::{FUNCTION_FLAGS, Function};
use crate::vm::{Error, Item, Lua, Register, Result, TOP};

/// Limits the list of a library's functions, which is outside of the Lua heap.
const LIST_BYTES_MAX: usize = 128 << 10;
/// A function counts as this many bytes, besides its name and its description.
const FUNCTION_BYTES: usize = 64;

/// The effect of `register_function`.
#[derive(Default)]
pub(crate) enum Registration {
    #[default]
    Closed,
    /// The library has just been compiled.
    Listing { functions: Vec<Function>, bytes: usize },
    /// The run calls the function at the position `wanted` of that list.
    Selecting { wanted: usize, position: usize },
}

pub(crate) fn members_for_loading() -> Vec<Member> {
    let is_constant = |member: &Member| matches!(member, Member::Number(..) | Member::Text(..));
    let mut members: Vec<Member> = redis::MEMBERS.iter().copied().filter(is_constant).collect();
    members.push(Member::Function("register_function", register_function));
    members.push(Member::Function("log", log));
    members
}

/// Each call registers the functions again, which must not repeat the lines of the library.
fn log(lua: &mut Lua) -> Result<usize> {
    let is_repeated = matches!(lua.settings().registration, Registration::Selecting { .. });
    if is_repeated { Ok(0) } else { redis::log(lua) }
}

/// A library has no `pcall` yet, so an error ends its registration.
fn register_function(lua: &mut Lua) -> Result<usize> {
    let mut registration = std::mem::take(&mut lua.settings().registration);
    match &mut registration {
        Registration::Closed => {
            let text = "server.register_function can only be called on FUNCTION LOAD command";
            return Err(raise(lua, text));
        }
        Registration::Listing { functions, bytes } => {
            let function = read_arguments(lua)?;
            let description_bytes = function.description.as_ref().map_or(0, Vec::len);
            *bytes += FUNCTION_BYTES + function.name.len() + description_bytes;
            if *bytes > LIST_BYTES_MAX {
                return Err(too_long(lua));
            }
            functions.push(function);
        }
        Registration::Selecting { wanted, position } => {
            if position == wanted {
                read_arguments(lua)?;
            }
            *position += 1;
        }
    }
    lua.settings().registration = registration;
    Ok(0)
}

/// Stores the code of the function in [`Register::Callback`].
fn read_arguments(lua: &mut Lua) -> Result<Function> {
    match lua.argument_count() {
        1 if lua.argument(1) == Item::Table => read_named(lua),
        1 => Err(raise(
            lua,
            "calling server.register_function with a single argument is only applicable to Lua \
             table (representing named arguments).",
        )),
        2 => {
            lua.push_again(1)?;
            let name = read_text(lua, "first argument")?;
            lua.push_again(2)?;
            store_callback(lua, "second argument")?;
            Ok(Function { name: String::from_utf8_lossy(&name).into(), ..Function::default() })
        }
        _ => Err(raise(lua, "wrong number of arguments to server.register_function")),
    }
}

fn read_named(lua: &mut Lua) -> Result<Function> {
    let mut name = None;
    let mut description = None;
    let mut flags = 0;
    let mut has_callback = false;
    lua.for_each_pair(1, |lua| {
        let Some(key) = lua.text(-2) else {
            let text = "named argument key given to server.register_function is not a string";
            return Err(raise(lua, text));
        };
        let is = |known: &str| key.eq_ignore_ascii_case(known.as_bytes());
        if is("function_name") {
            name = Some(read_text(lua, "function_name argument given")?);
        } else if is("description") {
            description = Some(read_text(lua, "description argument given")?);
        } else if is("callback") {
            store_callback(lua, "callback argument given")?;
            has_callback = true;
        } else if is("flags") {
            flags = read_flags(lua)?;
        } else {
            return Err(raise(lua, "unknown argument given to server.register_function"));
        }
        Ok(())
    })?;
    let Some(name) = name else {
        return Err(raise(lua, "server.register_function must get a function name argument"));
    };
    if !has_callback {
        return Err(raise(lua, "server.register_function must get a callback argument"));
    }
    Ok(Function { name: String::from_utf8_lossy(&name).into(), description, flags })
}

fn read_text(lua: &mut Lua, subject: &str) -> Result<Vec<u8>> {
    match lua.text(TOP) {
        Some(text) if text.len() <= LIST_BYTES_MAX => Ok(text.to_vec()),
        Some(_) => Err(too_long(lua)),
        None => Err(raise(lua, &format!("{subject} to server.register_function must be a string"))),
    }
}

fn store_callback(lua: &mut Lua, subject: &str) -> Result<()> {
    if lua.item(TOP) != Item::Function {
        let text = format!("{subject} to server.register_function must be a function");
        return Err(raise(lua, &text));
    }
    lua.store(Register::Callback);
    Ok(())
}

fn read_flags(lua: &mut Lua) -> Result<u8> {
    if lua.item(TOP) != Item::Table {
        let text = "flags argument to server.register_function must be a table representing \
                    function flags";
        return Err(raise(lua, text));
    }
    let mut flags = 0;
    let mut position = 1;
    while lua.get_element(TOP, position)? != Item::Nil {
        let word = lua.text(TOP).unwrap_or_default();
        match FUNCTION_FLAGS.iter().position(|flag| word.eq_ignore_ascii_case(flag.as_bytes())) {
            Some(bit) => flags |= 1 << bit,
            None => return Err(raise(lua, "unknown flag given")),
        }
        lua.pop(1);
        position += 1;
    }
    Ok(flags)
}

fn too_long(lua: &mut Lua) -> Error {
    let text = format!(
        "the list of functions and descriptions exceeds the limit of {LIST_BYTES_MAX} bytes"
    );
    raise(lua, &text)
}
