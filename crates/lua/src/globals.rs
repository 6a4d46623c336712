//! The globals of a script, which it cannot change.
//!
//! A run can read stale rows and be repeated, so it must leave no trace. Lua 5.1 has no read-only
//! tables. A script therefore gets *views*: empty tables whose metatables forward reads and refuse
//! writes. The functions that ignore metatables call [`require_writable`] or [`push_content`].

use crate::library::{self, LIBRARIES};
use crate::replies::error_text;
use crate::vm::{Error, Index, Item, Lua, Register, Result, TOP};
use bytes::Bytes;

const READ_ONLY: &str = "Attempt to modify a readonly table";

pub(crate) fn install(lua: &mut Lua) -> Result<()> {
    lua.push_table(0)?;
    lua.store(Register::Views);
    let standard = lua.push_standard_library()?;
    let globals = library::push(lua, library::BASE, standard)?;
    for (name, members) in LIBRARIES {
        lua.get_field(standard, name)?;
        let content = library::push(lua, members, lua.height())?;
        push_view(lua, content)?;
        if *name == "string" {
            set_string_methods(lua, content)?;
        }
        lua.set_field(globals, name)?;
        lua.truncate(globals);
    }
    lua.get_field(globals, "redis")?;
    lua.set_field(globals, "server")?;

    refuse_missing(lua, globals)?;

    push_view(lua, globals)?;
    lua.push_again(TOP)?;
    lua.set_field(globals, "_G")?;
    lua.set_globals();
    lua.store(Register::Globals);
    Ok(())
}

/// As in Redis, the code outside of a library's functions has only a small `redis`.
pub(crate) fn install_for_loading(lua: &mut Lua) -> Result<()> {
    let globals = lua.push_table(0)?;
    refuse_missing(lua, globals)?;
    let content = library::push(lua, &library::members_for_loading(), globals)?;
    refuse_missing(lua, content)?;
    push_view(lua, content)?;
    for name in ["redis", "server"] {
        lua.push_again(TOP)?;
        lua.set_field(globals, name)?;
    }
    lua.truncate(globals);
    lua.store(Register::LoadGlobals);
    Ok(())
}

/// From now on, all code reads its globals from this table.
pub(crate) fn switch_to(lua: &mut Lua, globals: Register) -> Result<()> {
    lua.load(Register::Globals)?;
    lua.get_field(TOP, "_G")?;
    let is_view = lua.push_metatable(TOP)?;
    assert!(is_view, "no script can replace _G");
    lua.load(globals)?;
    lua.set_field(-2, "__index")?;
    lua.pop(3);
    Ok(())
}

pub(crate) fn begin_run(lua: &mut Lua, keys: &[Bytes], arguments: &[Bytes]) -> Result<()> {
    lua.load(Register::Globals)?;
    for (name, words) in [("KEYS", keys), ("ARGV", arguments)] {
        lua.push_words(words)?;
        lua.set_field(-2, name)?;
    }
    Ok(())
}

/// Turns the arguments into garbage.
pub(crate) fn end_run(lua: &mut Lua) -> Result<()> {
    lua.load(Register::Globals)?;
    for name in ["KEYS", "ARGV"] {
        lua.push_boolean(false)?;
        lua.set_field(-2, name)?;
    }
    Ok(())
}

/// If the argument is a view, pushes the table behind it. The script must not get that table.
pub(crate) fn push_content(lua: &mut Lua, position: Index) -> Result<bool> {
    lua.require(position, Item::Table)?;
    if !lua.push_metatable(position)? {
        return Ok(false);
    }
    lua.pop(1);
    lua.load(Register::Views)?;
    lua.push_again(position)?;
    if lua.get(-2)? != Item::Table {
        lua.pop(2);
        return Ok(false);
    }
    lua.replace(-2);
    Ok(true)
}

/// Requires that the first argument is a table of the script.
pub(crate) fn require_writable(lua: &mut Lua) -> Result<usize> {
    if push_content(lua, 1)? { Err(lua.raise(READ_ONLY)) } else { Ok(0) }
}

fn push_view(lua: &mut Lua, content: Index) -> Result<()> {
    let view = lua.push_table(0)?;
    let metatable = lua.push_table(0)?;
    lua.push_again(content)?;
    lua.set_field(metatable, "__index")?;
    lua.push_function(|_| Err(Error::new(READ_ONLY)))?;
    lua.set_field(metatable, "__newindex")?;
    // `getmetatable` returns this field.
    lua.push_again(view)?;
    lua.set_field(metatable, "__metatable")?;
    lua.set_metatable(view);

    lua.load(Register::Views)?;
    lua.push_again(view)?;
    lua.push_again(content)?;
    lua.set(-3)?;
    lua.truncate(view);
    Ok(())
}

/// Replaces the metatable of strings, which leads to Lua's own library. The top is the view of
/// `methods`.
fn set_string_methods(lua: &mut Lua, methods: Index) -> Result<()> {
    let view = lua.height();
    let shown = lua.push_table(0)?;
    lua.push_again(view)?;
    lua.set_field(shown, "__index")?;
    lua.push_string("")?;
    let metatable = lua.push_table(0)?;
    lua.push_again(methods)?;
    lua.set_field(metatable, "__index")?;
    push_view(lua, shown)?;
    lua.set_field(metatable, "__metatable")?;
    lua.set_metatable(-2);
    lua.truncate(view);
    Ok(())
}

fn refuse_missing(lua: &mut Lua, table: Index) -> Result<()> {
    let metatable = lua.push_table(0)?;
    lua.push_function(missing_global)?;
    lua.set_field(metatable, "__index")?;
    lua.set_metatable(table);
    Ok(())
}

fn missing_global(lua: &mut Lua) -> Result<usize> {
    let name = error_text(lua.string(2)?);
    Err(Error::new(format!("Script attempted to access nonexistent global variable '{name}'")))
}
