//! `string`.

use super::Member::{self, Function, Guarded, Standard};
use super::pattern::{Capture, Matcher};
use super::{charge_arguments, one};
use crate::replies::before_nul;
use crate::vm::{Buffer, Error, Index, Item, Lua, Result, TOP};
use std::ops::Range;

pub(super) const MEMBERS: &[Member] = &[
    Standard(&["byte", "len", "lower", "reverse", "sub", "upper"]),
    Guarded("char", charge_arguments),
    Guarded("format", charge_arguments),
    Function("find", find),
    Function("gfind", gmatch),
    Function("gmatch", gmatch),
    Function("gsub", gsub),
    Function("match", first_match),
    Function("rep", rep),
];

/// The elements of the table that is bound to an iterator of `gmatch`.
const TEXT: i64 = 1;
const PATTERN: i64 = 2;
const START: i64 = 3;

fn rep(lua: &mut Lua) -> Result<usize> {
    let text = lua.string(1)?;
    let count = usize::try_from(lua.integer(2)?).unwrap_or(0);
    if text.is_empty() {
        return one(lua.push_string(""));
    }
    let mut memory = lua.permit();
    memory.grow(lua, text.len().saturating_mul(count))?;
    one(lua.push_string(text.repeat(count)))
}

/// The third argument as an offset.
fn start_in(lua: &Lua, text: &[u8]) -> Result<usize> {
    let position = lua.integer_or(3, 1)?;
    let length = text.len() as i64;
    let offset = if position < 0 { length + position } else { position - 1 };
    Ok(offset.clamp(0, length) as usize)
}

/// Searches the first argument for the pattern in the second.
fn search<'a>(lua: &Lua<'a>) -> Result<Option<(Matcher<'a>, Range<usize>)>> {
    let text = lua.string(1)?;
    let mut matcher = Matcher::new(lua, text, lua.string(2)?)?;
    let start = start_in(lua, text)?;
    let last = if matcher.take_anchor() { start } else { text.len() };
    Ok(matcher.find(lua, start..last + 1)?.map(|found| (matcher, found)))
}

fn find(lua: &mut Lua) -> Result<usize> {
    let text = lua.string(1)?;
    let pattern = lua.string(2)?;
    lua.charge(pattern.len() / 4)?;
    let is_special = |byte| b"^$*+?.([%-".contains(byte);
    if lua.argument(4).is_true() || !before_nul(pattern).iter().any(is_special) {
        let start = start_in(lua, text)?;
        let offset = memchr::memmem::find(&text[start..], pattern);
        lua.charge_bytes(offset.unwrap_or(text.len() - start))?;
        let Some(offset) = offset else { return one(lua.push_nil()) };
        return push_range(lua, &(start + offset..start + offset + pattern.len()));
    }
    let Some((matcher, found)) = search(lua)? else { return one(lua.push_nil()) };
    let mut results = push_range(lua, &found)?;
    if matcher.capture_count() > 0 {
        results += push_captures(lua, &matcher, &found)?;
    }
    Ok(results)
}

fn first_match(lua: &mut Lua) -> Result<usize> {
    match search(lua)? {
        Some((matcher, found)) => push_captures(lua, &matcher, &found),
        None => one(lua.push_nil()),
    }
}

fn push_range(lua: &mut Lua, range: &Range<usize>) -> Result<usize> {
    lua.push_number((range.start + 1) as f64)?;
    lua.push_number(range.end as f64)?;
    Ok(2)
}

fn push_captures(lua: &mut Lua, matcher: &Matcher, found: &Range<usize>) -> Result<usize> {
    let count = matcher.capture_count().max(1);
    for index in 0..count {
        push_capture(lua, matcher.capture(index, found)?)?;
    }
    Ok(count)
}

fn push_capture(lua: &mut Lua, capture: Capture) -> Result<()> {
    match capture {
        Capture::Text(text) => lua.push_string(text),
        Capture::Position(offset) => lua.push_number((offset + 1) as f64),
    }
}

fn gmatch(lua: &mut Lua) -> Result<usize> {
    let state = lua.push_table(3)?;
    for (argument, element) in [(1, TEXT), (2, PATTERN)] {
        lua.string(argument)?;
        lua.push_again(argument)?;
        lua.set_element(state, element)?;
    }
    one(lua.bind(next_match))
}

fn next_match(lua: &mut Lua) -> Result<usize> {
    let state = lua.push_bound()?;
    lua.get_element(state, TEXT)?;
    lua.get_element(state, PATTERN)?;
    lua.get_element(state, START)?;
    lua.keep_as_arguments()?;
    let text = lua.string(state + 1)?;
    let mut matcher = Matcher::new(lua, text, lua.string(state + 2)?)?;
    let start = lua.integer_or(state + 3, 0)? as usize;
    let Some(found) = matcher.find(lua, start..text.len() + 1)? else { return Ok(0) };
    lua.push_number(next_start(&found) as f64)?;
    lua.set_element(state, START)?;
    push_captures(lua, &matcher, &found)
}

fn next_start(found: &Range<usize>) -> usize {
    found.end + usize::from(found.is_empty())
}

fn gsub(lua: &mut Lua) -> Result<usize> {
    let text = lua.string(1)?;
    let mut matcher = Matcher::new(lua, text, lua.string(2)?)?;
    let count_max = lua.integer_or(4, i64::MAX)?;
    let template = match lua.argument(3) {
        Item::String(_) | Item::Number(_) => Some(lua.string(3)?),
        Item::Function | Item::Table => None,
        _ => return Err(lua.bad_argument(3, "string/function/table expected")),
    };
    let mut starts = if matcher.take_anchor() { 0..1 } else { 0..text.len() + 1 };
    let mut out = Buffer::new(lua);
    let mut copied = 0;
    let mut count = 0;
    while count < count_max
        && let Some(found) = matcher.find(lua, starts.clone())?
    {
        out.add(lua, &text[copied..found.start])?;
        match template {
            Some(template) => expand(lua, template, &matcher, &found, &mut out)?,
            None => substitute(lua, &matcher, &found, &mut out)?,
        }
        count += 1;
        copied = found.end;
        starts.start = next_start(&found);
    }
    out.add(lua, &text[copied..])?;
    lua.push_string(out.bytes())?;
    lua.push_number(count as f64)?;
    Ok(2)
}

/// Adds a replacement in which `%1` stands for a capture.
fn expand(
    lua: &Lua,
    mut template: &[u8],
    matcher: &Matcher,
    found: &Range<usize>,
    out: &mut Buffer,
) -> Result<()> {
    while let Some(escape) = memchr::memchr(b'%', template) {
        out.add(lua, &template[..escape])?;
        match *template.get(escape + 1).unwrap_or(&0) {
            b'0' => out.add(lua, &lua.string(1)?[found.clone()])?,
            digit @ b'1'..=b'9' => match matcher.capture(usize::from(digit - b'1'), found)? {
                Capture::Text(text) => out.add(lua, text)?,
                Capture::Position(offset) => out.add(lua, (offset + 1).to_string().as_bytes())?,
            },
            other => out.add(lua, &[other])?,
        }
        template = template.get(escape + 2..).unwrap_or_default();
    }
    out.add(lua, template)
}

/// Adds the replacement from a function or a table.
fn substitute(
    lua: &mut Lua,
    matcher: &Matcher,
    found: &Range<usize>,
    out: &mut Buffer,
) -> Result<()> {
    // The script's code can begin more matches, so this one counts while it waits.
    let mut memory = lua.permit();
    memory.grow(lua, matcher.bytes())?;
    if lua.argument(3) == Item::Function {
        lua.push_again(3)?;
        let count = push_captures(lua, matcher, found)?;
        lua.call(count as Index, Some(1))?;
    } else {
        push_capture(lua, matcher.capture(0, found)?)?;
        lua.look_up(3)?;
    }
    match lua.text(TOP) {
        Some(text) => out.add(lua, text)?,
        None if !lua.item(TOP).is_true() => out.add(lua, &lua.string(1)?[found.clone()])?,
        None => {
            let name = lua.item(TOP).type_name();
            return Err(Error::new(format!("invalid replacement value (a {name})")));
        }
    }
    lua.pop(1);
    Ok(())
}
