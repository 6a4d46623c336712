//! The global functions.

use super::Member::{self, Function, Guarded, Other, Standard, Using};
use super::one;
use crate::globals::{push_content, require_writable};
use crate::vm::{Error, Index, Item, Lua, Register, Result, TOP};

pub(super) const MEMBERS: &[Member] = &[
    Standard(&["_VERSION", "assert", "error", "getmetatable", "ipairs", "next", "rawequal"]),
    Standard(&["select", "tonumber", "type"]),
    Guarded("rawset", require_writable),
    Guarded("setmetatable", require_writable),
    Using("pairs", pairs, "next"),
    Other("pcall", |lua| lua.push_pcall(catch)),
    Function("rawget", rawget),
    Function("tostring", tostring),
    Function("unpack", unpack),
    Function("xpcall", xpcall),
];

fn pairs(lua: &mut Lua) -> Result<usize> {
    lua.push_bound()?;
    if push_content(lua, 1)? {
        lua.push_copy(TOP)?;
        lua.replace(-2);
    } else {
        lua.push_again(1)?;
    }
    lua.push_nil()?;
    Ok(3)
}

fn rawget(lua: &mut Lua) -> Result<usize> {
    let table = if push_content(lua, 1)? { lua.height() } else { 1 };
    lua.any(2)?;
    lua.push_again(2)?;
    lua.get(table)?;
    Ok(1)
}

/// Handles an error in `pcall`. As in Redis, the error of a command is returned as a string.
fn catch(lua: &mut Lua) -> Result<usize> {
    lua.require_running()?;
    lua.push_again(1)?;
    if lua.item(TOP) == Item::Table && !matches!(lua.get_field(TOP, "err")?, Item::String(_)) {
        lua.pop(1);
    }
    failed(lua)
}

/// The handler runs after the stack has unwound, so the limits apply to it too.
fn xpcall(lua: &mut Lua) -> Result<usize> {
    lua.any(2)?;
    lua.push_boolean(true)?;
    lua.push_again(1)?;
    match lua.call(0, None) {
        Err(Error::Raised) => {}
        result => return Ok(1 + result?),
    }
    lua.push_again(2)?;
    lua.sink(1);
    match lua.call(1, Some(1)) {
        Ok(_) => {}
        Err(Error::Raised) => lua.push_string("error in error handling")?,
        Err(error) => return Err(error),
    }
    failed(lua)
}

/// Returns `false` and the top value.
fn failed(lua: &mut Lua) -> Result<usize> {
    lua.push_boolean(false)?;
    lua.sink(1);
    Ok(2)
}

fn unpack(lua: &mut Lua) -> Result<usize> {
    lua.require(1, Item::Table)?;
    let first = lua.integer_or(2, 1)?;
    let last = lua.integer_or(3, lua.length(1))?;
    let count = last.saturating_sub(first).saturating_add(1).clamp(0, Index::MAX.into());
    lua.require_slots(count as Index).map_err(|_| Error::new("too many results to unpack"))?;
    for position in first..=last {
        lua.get_element(1, position)?;
    }
    Ok(count as usize)
}

fn tostring(lua: &mut Lua) -> Result<usize> {
    let item = lua.any(1)?;
    if item == Item::Table
        && lua.push_metatable(1)?
        && lua.get_field(TOP, "__tostring")? != Item::Nil
    {
        lua.push_again(1)?;
        return lua.call(1, Some(1));
    }
    one(match item {
        Item::Nil => lua.push_string("nil"),
        Item::Boolean(value) => lua.push_string(value.to_string()),
        Item::Null => lua.push_string("userdata: (nil)"),
        Item::Number(_) | Item::String(_) => lua.string(1).and_then(|_| lua.push_again(1)),
        Item::Table | Item::Function => {
            let name = name_of_argument(lua)?;
            lua.push_string(format!("{}: {name:#010x}", item.type_name()))
        }
    })
}

/// Numbers a table or function. Its address would differ from run to run, and help an attacker.
fn name_of_argument(lua: &mut Lua) -> Result<u32> {
    if lua.settings().names == 0 {
        let names = lua.push_table(0)?;
        let metatable = lua.push_table(0)?;
        lua.push_string("k")?;
        lua.set_field(metatable, "__mode")?;
        lua.set_metatable(names);
        lua.store(Register::Names);
    }
    lua.load(Register::Names)?;
    let names = lua.height();
    lua.push_again(1)?;
    if let Item::Number(name) = lua.get(names)? {
        return Ok(name as u32);
    }
    lua.settings().names += 1;
    let name = lua.settings().names;
    lua.push_again(1)?;
    lua.push_number(name.into())?;
    lua.set(names)?;
    Ok(name)
}
