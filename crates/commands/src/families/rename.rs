//! The commands that give a value another key. `RENAME` and `MOVE` move only the head of a
//! collection, so they take the same time at any size.

use crate::arguments::{Arguments, database, is, syntax_error};
use crate::events::EventRule;
use crate::table::{ONE, TWO, commands};
use crate::{Context, Row, Stop, tree};
use flotilla_api::redis::Value;
use flotilla_types::{Key, KeyAccess};

commands! {
    "generic" {
        "rename", 3, TWO, [WRITE], "key newkey",
            "Renames a key atomically", Run(rename);
        "renamenx", 3, TWO, [WRITE, FAST], "key newkey",
            "Renames a key if the new one is absent", Run(rename_if_absent);
        "move", 3, ONE, [WRITE, FAST], "key database",
            "Moves a key to another database if it is absent there", Run(move_to_database);
        "copy", -3, TWO, [WRITE, DENY_OOM], "source destination [DB database] [REPLACE]",
            "Copies a value with its expiry time", Run(copy),
            event: EventRule::Generic("copy_to");
    }
}

fn rename(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let from = arguments.key()?;
    let to = arguments.key_at(1)?;
    let row = read_source(cx, &from, &to)?.ok_or_else(Stop::no_such_key)?;
    if from != to {
        relocate(cx, row, &from, &to)?;
    }
    Ok(Value::OK)
}

fn rename_if_absent(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let from = arguments.key()?;
    let to = arguments.key_at(1)?;
    let row = read_source(cx, &from, &to)?.ok_or_else(Stop::no_such_key)?;
    relocate_if_absent(cx, row, &from, &to)
}

fn move_to_database(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let from = arguments.key()?;
    let to = Arguments { space: database(&arguments.words[1])?, ..*arguments }.key()?;
    require_different(&from, &to)?;
    match read_source(cx, &from, &to)? {
        Some(row) => relocate_if_absent(cx, row, &from, &to),
        None => Ok(Value::Integer(0)),
    }
}

fn copy(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut space = arguments.space;
    let mut replaces = false;
    let mut options = arguments.words[2..].iter();
    while let Some(option) = options.next() {
        if is(option, "replace") {
            replaces = true;
        } else if is(option, "db") {
            space = database(options.next().ok_or_else(syntax_error)?)?;
        } else {
            return Err(syntax_error().into());
        }
    }
    let from = arguments.key()?;
    let to = Arguments { space, ..*arguments }.key_at(1)?;
    require_different(&from, &to)?;
    let Some(row) = read_source(cx, &from, &to)? else { return Ok(Value::Integer(0)) };
    if !replaces && cx.is_taken(&to)? {
        return Ok(Value::Integer(0));
    }
    let value = tree::copy(cx, &from, row.tag, &row.value, &to)?;
    cx.store(&to, row.tag, value, row.lifetime())?;
    Ok(Value::Integer(1))
}

fn read_source(cx: &mut Context, from: &Key, to: &Key) -> Result<Option<Row>, Stop> {
    cx.require(KeyAccess::Write, to)?;
    cx.get(from)
}

fn relocate(cx: &mut Context, row: Row, from: &Key, to: &Key) -> Result<(), Stop> {
    let lifetime = row.lifetime();
    let [departure, arrival] = if from.space() == to.space() {
        ["rename_from", "rename_to"]
    } else {
        ["move_from", "move_to"]
    };
    cx.set_event(EventRule::Generic(departure));
    cx.delete(from)?;
    cx.set_event(EventRule::Generic(arrival));
    cx.store(to, row.tag, row.value, lifetime)
}

fn relocate_if_absent(cx: &mut Context, row: Row, from: &Key, to: &Key) -> Result<Value, Stop> {
    if cx.is_taken(to)? {
        return Ok(Value::Integer(0));
    }
    relocate(cx, row, from, to)?;
    Ok(Value::Integer(1))
}

fn require_different(from: &Key, to: &Key) -> Result<(), Stop> {
    if from == to {
        Err(Stop::error("source and destination objects are the same"))
    } else {
        Ok(())
    }
}
