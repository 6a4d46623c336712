//! `cjson` and its options.
//!
//! It does not use `serde_json`: Redis accepts strings that are not UTF-8 and numbers such as `nan`
//! and `0x10`, and scripts see its error texts.

mod decode;
mod encode;
mod numbers;
mod tokens;

use super::Member::{self, Function, Other, Text};
use crate::replies::error_text;
use crate::vm::{Error, Index, Item, Lua, Result, TOP};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub(super) const MEMBERS: &[Member] = &[
    Function("decode", decode::decode),
    Function("encode", encode::encode),
    Function("new", new),
    Function("decode_invalid_numbers", |lua| {
        configure(lua, 1, |lua, options| switch(lua, &mut options.decode_invalid_numbers, ON_OFF))
    }),
    Function("decode_max_depth", |lua| {
        configure(lua, 1, |lua, options| integer(lua, 1, &mut options.decode_depth, POSITIVE))
    }),
    Function("encode_invalid_numbers", |lua| {
        configure(lua, 1, |lua, options| switch(lua, &mut options.encode_invalid_numbers, ALL))
    }),
    Function("encode_keep_buffer", |lua| {
        configure(lua, 1, |lua, options| switch(lua, &mut options.keep_buffer, ON_OFF))
    }),
    Function("encode_max_depth", |lua| {
        configure(lua, 1, |lua, options| integer(lua, 1, &mut options.encode_depth, POSITIVE))
    }),
    Function("encode_number_precision", |lua| {
        configure(lua, 1, |lua, options| integer(lua, 1, &mut options.precision, 1..=14))
    }),
    Function("encode_sparse_array", |lua| configure(lua, 3, sparse_array)),
    Other("null", |lua| lua.push_null()),
    Text("_NAME", "cjson"),
    Text("_VERSION", "2.1.0"),
];

/// The default of Redis. No option raises it, because the encoder recurses.
const DEPTH_MAX: i64 = 1000;
/// Of those with changed options, in one run.
const INSTANCES_MAX: usize = 1000;
const POSITIVE: RangeInclusive<i64> = 1..=i32::MAX as i64;
const ON_OFF: &[(&str, Switch)] = &[("off", Switch::Off), ("on", Switch::On)];
const ALL: &[(&str, Switch)] = &[("off", Switch::Off), ("on", Switch::On), ("null", Switch::Null)];

/// `cjson` is instance 0. The functions from `cjson.new` are bound to a higher number.
#[derive(Default)]
pub(super) struct Instances {
    last: u32,
    changed: BTreeMap<u32, Options>,
}

#[derive(Clone, Copy, PartialEq)]
enum Switch {
    Off,
    On,
    Null,
}

#[derive(Clone, Copy)]
struct Options {
    decode_depth: i64,
    decode_invalid_numbers: Switch,
    encode_depth: i64,
    encode_invalid_numbers: Switch,
    /// Has no effect.
    keep_buffer: Switch,
    precision: i64,
    /// Whether a sparse array becomes an object. Otherwise it is an error.
    sparse_convert: Switch,
    /// An array is sparse if it is so many times longer than its elements, and not safe.
    sparse_ratio: i64,
    sparse_safe_length: i64,
}

const DEFAULTS: Options = Options {
    decode_depth: DEPTH_MAX,
    decode_invalid_numbers: Switch::On,
    encode_depth: DEPTH_MAX,
    encode_invalid_numbers: Switch::Off,
    keep_buffer: Switch::On,
    precision: 14,
    sparse_convert: Switch::Off,
    sparse_ratio: 2,
    sparse_safe_length: 10,
};

fn instance(lua: &mut Lua) -> Result<u32> {
    lua.push_bound()?;
    let instance = lua.parse_number(TOP).unwrap_or(0.0);
    lua.pop(1);
    Ok(instance as u32)
}

fn options(lua: &mut Lua) -> Result<Options> {
    let instance = instance(lua)?;
    Ok(*lua.settings().json.changed.get(&instance).unwrap_or(&DEFAULTS))
}

fn require_one_argument(lua: &Lua) -> Result<()> {
    if lua.argument_count() == 1 { Ok(()) } else { Err(lua.bad_argument(1, "expected 1 argument")) }
}

fn new(lua: &mut Lua) -> Result<usize> {
    lua.settings().json.last += 1;
    let instance = lua.settings().json.last;
    lua.push_nil()?;
    let library = super::push(lua, MEMBERS, lua.height())?;
    for &member in MEMBERS {
        if let Function(name, native) = member {
            lua.push_number(instance.into())?;
            lua.bind(native)?;
            lua.set_field(library, name)?;
        }
    }
    Ok(1)
}

/// `change` sets the options that have an argument, and pushes all `count` of them.
fn configure(
    lua: &mut Lua,
    count: Index,
    change: fn(&mut Lua, &mut Options) -> Result<()>,
) -> Result<usize> {
    if lua.argument_count() > count {
        return Err(lua.bad_argument(count + 1, "found too many arguments"));
    }
    let instance = instance(lua)?;
    let mut options = options(lua)?;
    change(lua, &mut options)?;
    let changed = &mut lua.settings().json.changed;
    if changed.len() == INSTANCES_MAX && !changed.contains_key(&instance) {
        return Err(Error::new(format!("more than {INSTANCES_MAX} cjson instances have options")));
    }
    changed.insert(instance, options);
    Ok(count as usize)
}

fn sparse_array(lua: &mut Lua, options: &mut Options) -> Result<()> {
    switch(lua, &mut options.sparse_convert, ON_OFF)?;
    integer(lua, 2, &mut options.sparse_ratio, 0..=*POSITIVE.end())?;
    integer(lua, 3, &mut options.sparse_safe_length, 0..=*POSITIVE.end())
}

fn integer(
    lua: &mut Lua,
    position: Index,
    option: &mut i64,
    range: RangeInclusive<i64>,
) -> Result<()> {
    *option = lua.integer_or(position, *option)?;
    if !range.contains(option) {
        let reason = format!("expected integer between {} and {}", range.start(), range.end());
        return Err(lua.bad_argument(position, &reason));
    }
    lua.push_number(*option as f64)
}

fn switch(lua: &mut Lua, option: &mut Switch, choices: &[(&str, Switch)]) -> Result<()> {
    *option = match lua.argument(1) {
        Item::Nil => *option,
        Item::Boolean(true) => Switch::On,
        Item::Boolean(false) => Switch::Off,
        _ => {
            let word = error_text(lua.string(1)?);
            let choice = choices.iter().find(|(name, _)| *name == word);
            choice.ok_or_else(|| lua.bad_argument(1, &format!("invalid option '{word}'")))?.1
        }
    };
    match *option {
        Switch::Null => lua.push_string("null"),
        other => lua.push_boolean(other == Switch::On),
    }
}
