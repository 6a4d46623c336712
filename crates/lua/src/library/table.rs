//! `table`. A table with a few elements and holes can have a length of billions.

use super::Member::{self, Function, Standard, Using};
use super::one;
use crate::globals::require_writable;
use crate::vm::{Buffer, Error, Item, Lua, Result, TOP};

pub(super) const MEMBERS: &[Member] = &[
    Standard(&["getn", "setn"]),
    Function("concat", concat),
    Function("foreach", foreach),
    Function("foreachi", foreachi),
    Function("insert", insert),
    Function("maxn", maxn),
    Function("remove", remove),
    Using("sort", sort, "sort"),
];

fn concat(lua: &mut Lua) -> Result<usize> {
    let separator = if lua.argument(2) == Item::Nil { &[] } else { lua.string(2)? };
    lua.require(1, Item::Table)?;
    let first = lua.integer_or(3, 1)?;
    let last = lua.integer_or(4, lua.length(1))?;
    let mut out = Buffer::new(lua);
    for position in first..=last {
        let found = lua.get_element(1, position)?.type_name();
        let Some(text) = lua.text(TOP) else {
            let text = format!("invalid value ({found}) at index {position} in table for 'concat'");
            return Err(Error::new(text));
        };
        out.add(lua, text)?;
        if position < last {
            out.add(lua, separator)?;
        }
        lua.pop(1);
    }
    one(lua.push_string(out.bytes()))
}

fn maxn(lua: &mut Lua) -> Result<usize> {
    lua.require(1, Item::Table)?;
    let mut highest = 0.0;
    lua.for_each_pair(1, |lua| {
        if let Item::Number(key) = lua.item(-2) {
            highest = key.max(highest);
        }
        Ok(())
    })?;
    one(lua.push_number(highest))
}

fn insert(lua: &mut Lua) -> Result<usize> {
    require_writable(lua)?;
    let end = lua.length(1) + 1;
    let position = match lua.argument_count() {
        2 => end,
        3 => lua.integer(2)?,
        _ => return Err(Error::new("wrong number of arguments to 'insert'")),
    };
    check_distance(lua, end.saturating_sub(position))?;
    for from in (position..end).rev() {
        lua.get_element(1, from)?;
        lua.set_element(1, from + 1)?;
    }
    lua.push_again(lua.argument_count())?;
    lua.set_element(1, position)?;
    Ok(0)
}

fn remove(lua: &mut Lua) -> Result<usize> {
    require_writable(lua)?;
    let last = lua.length(1);
    let position = lua.integer_or(2, last)?;
    if !(1..=last).contains(&position) {
        return Ok(0);
    }
    check_distance(lua, last - position)?;
    lua.get_element(1, position)?;
    for to in position..last {
        lua.get_element(1, to + 1)?;
        lua.set_element(1, to)?;
    }
    lua.push_nil()?;
    one(lua.set_element(1, last))
}

fn check_distance(lua: &Lua, moves: i64) -> Result<()> {
    if moves > lua.elements_max() as i64 {
        return Err(lua.bad_argument(2, "position is too far from the end"));
    }
    Ok(())
}

/// Lua's own sort orders equal elements as in Redis. It gets a comparison that counts as work.
fn sort(lua: &mut Lua) -> Result<usize> {
    require_writable(lua)?;
    if lua.length(1) > lua.elements_max() as i64 {
        return Err(lua.bad_argument(1, "array is too long"));
    }
    lua.push_bound()?;
    lua.push_again(1)?;
    if lua.argument(2) == Item::Nil {
        lua.push_less_than()?;
        lua.guard(charge_comparison)?;
    } else {
        lua.require(2, Item::Function)?;
        lua.push_again(2)?;
        if lua.is_c_function(2) {
            lua.bind(compare_with_bound)?;
        }
    }
    lua.call(2, Some(0))
}

fn charge_comparison(lua: &mut Lua) -> Result<usize> {
    lua.charge(4 + lua.argument_bytes() / 8)?;
    Ok(0)
}

fn compare_with_bound(lua: &mut Lua) -> Result<usize> {
    charge_comparison(lua)?;
    lua.push_bound()?;
    lua.push_again(1)?;
    lua.push_again(2)?;
    lua.call(2, Some(1))
}

fn foreach(lua: &mut Lua) -> Result<usize> {
    lua.require(1, Item::Table)?;
    lua.require(2, Item::Function)?;
    // The function may change the table, so its keys are listed first.
    let keys = lua.push_table(0)?;
    let mut count = 0;
    lua.for_each_pair(1, |lua| {
        count += 1;
        lua.pop(1);
        lua.set_element(keys, count)
    })?;
    for position in 1..=count {
        lua.get_element(keys, position)?;
        lua.push_again(TOP)?;
        if lua.get(1)? != Item::Nil && visit(lua)? {
            return Ok(1);
        }
        lua.truncate(keys);
    }
    Ok(0)
}

fn foreachi(lua: &mut Lua) -> Result<usize> {
    lua.require(1, Item::Table)?;
    lua.require(2, Item::Function)?;
    for position in 1..=lua.length(1) {
        lua.push_number(position as f64)?;
        lua.get_element(1, position)?;
        if visit(lua)? {
            return Ok(1);
        }
        lua.pop(1);
    }
    Ok(0)
}

/// Calls the second argument with the two top values. Returns whether it has a result.
fn visit(lua: &mut Lua) -> Result<bool> {
    lua.push_again(2)?;
    lua.sink(2);
    lua.call(2, Some(1))?;
    Ok(lua.item(TOP) != Item::Nil)
}

/// The keys of a table, for encoders that choose between an array and a map.
pub(super) struct Shape {
    pub(super) pairs: i64,
    /// The highest key, if all keys are positive integers.
    pub(super) last: Option<i64>,
}

impl Shape {
    pub(super) fn of_top(lua: &mut Lua) -> Result<Shape> {
        let mut shape = Shape { pairs: 0, last: Some(0) };
        lua.for_each_pair(TOP, |lua| {
            shape.pairs += 1;
            shape.last = match (shape.last, lua.item(-2)) {
                (Some(last), Item::Number(key)) if key >= 1.0 && f64::from(key as i32) == key => {
                    Some(last.max(key as i64))
                }
                _ => None,
            };
            Ok(())
        })?;
        Ok(shape)
    }
}
