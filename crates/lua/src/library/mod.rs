//! The functions that scripts can call. Nothing else of Lua's own library is reachable.
//!
//! A C function is kept only if it reads its input once and calls nothing in a loop, because the
//! hook cannot interrupt it. The others are written in Rust, and charge for their work and memory.

mod base;
mod bit;
mod cjson;
mod cmsgpack;
mod math;
mod pattern;
mod redis;
mod registration;
mod string;
mod structs;
mod table;

pub(crate) use registration::{Registration, members_for_loading};

use crate::vm::{Index, Lua, Native, Result};
use flotilla_api::redis::Protocol;

pub(crate) const BASE: &[Member] = base::MEMBERS;

pub(crate) const LIBRARIES: &[(&str, &[Member])] = &[
    ("bit", bit::MEMBERS),
    ("cjson", cjson::MEMBERS),
    ("cmsgpack", cmsgpack::MEMBERS),
    ("math", math::MEMBERS),
    ("os", &[Member::Function("clock", clock)]),
    ("redis", redis::MEMBERS),
    ("string", string::MEMBERS),
    ("struct", structs::MEMBERS),
    ("table", table::MEMBERS),
];

const UNITS_PER_SECOND: f64 = 1e8;

#[derive(Clone, Copy)]
pub(crate) enum Member {
    /// Lua's own.
    Standard(&'static [&'static str]),
    /// Lua's own function, after a check of its arguments.
    Guarded(&'static str, Native),
    Function(&'static str, Native),
    /// A function that is bound to one of Lua's own, which has the second name.
    Using(&'static str, Native, &'static str),
    Number(&'static str, f64),
    Text(&'static str, &'static str),
    /// The value that this function pushes.
    Other(&'static str, fn(&mut Lua) -> Result<()>),
}

/// The state of the libraries. Each run begins with the defaults.
#[derive(Default)]
pub(crate) struct Settings {
    /// Of `redis.setresp`.
    pub(crate) protocol: Protocol,
    pub(crate) registration: Registration,
    random: Option<math::Random>,
    /// The number of tables and functions that `tostring` has named.
    names: u32,
    json: cjson::Instances,
}

/// Pushes a library, and returns its slot. `standard` is Lua's own library of that name.
pub(crate) fn push(lua: &mut Lua, members: &[Member], standard: Index) -> Result<Index> {
    let library = lua.push_table(0)?;
    for &member in members {
        let (name, pushed) = match member {
            Member::Standard(names) => {
                for name in names {
                    lua.get_field(standard, name)?;
                    lua.set_field(library, name)?;
                }
                continue;
            }
            Member::Guarded(name, check) => {
                lua.get_field(standard, name)?;
                (name, lua.guard(check))
            }
            Member::Using(name, native, used) => {
                lua.get_field(standard, used)?;
                (name, lua.bind(native))
            }
            Member::Function(name, native) => (name, lua.push_function(native)),
            Member::Number(name, number) => (name, lua.push_number(number)),
            Member::Text(name, text) => (name, lua.push_string(text)),
            Member::Other(name, push) => (name, push(lua)),
        };
        pushed?;
        lua.set_field(library, name)?;
    }
    Ok(library)
}

/// The result of a function that has pushed one value.
fn one(pushed: Result<()>) -> Result<usize> {
    pushed.map(|()| 1)
}

/// Guards a C function that reads all its arguments. They can be one long string, many times.
fn charge_arguments(lua: &mut Lua) -> Result<usize> {
    let bytes = lua.argument_bytes();
    if bytes > lua.bytes_max() {
        return Err(lua.out_of_memory());
    }
    lua.charge(lua.argument_count() as usize + bytes / 8)?;
    Ok(0)
}

/// Estimates the CPU time of the run from its work, so it is deterministic.
fn clock(lua: &mut Lua) -> Result<usize> {
    one(lua.push_number(lua.units() as f64 / UNITS_PER_SECOND))
}
