//! `OBJECT` and `MEMORY USAGE`: how a key is stored. They read no pages.

use super::collection::number;
use crate::arguments::{Arguments, integer, is, syntax_error};
use crate::table::describe::help;
use crate::table::{Keys, NONE, commands};
use crate::tree::Head;
use crate::{Context, Row, Stop};
use flotilla_api::redis::Value;
use flotilla_types::{Key, ValueType, parse_integer};

const KEY: Keys = Keys::range(2, 2, 1);
/// Redis calls a longer string `raw`.
const EMBEDDED_BYTES_MAX: usize = 44;

commands! {
    "generic" {
        "object", -2, NONE, [CONTAINER], "",
            "Commands that describe a key", Parse(help);
        "object|encoding", 3, KEY, [READ_ONLY, READS_PART], "key",
            "Names the closest encoding of Redis", Run(|cx, a| describe(cx, a, encoding));
        "object|refcount", 3, KEY, [READ_ONLY, READS_PART], "key",
            "Returns 1: keys do not share values",
            Run(|cx, a| describe(cx, a, |_, _| Ok(Value::Integer(1))));
        "object|idletime", 3, KEY, [READ_ONLY, READS_PART], "key",
            "Returns 0: reads are not tracked", Run(|cx, a| describe(cx, a, idle_time));
        "object|freq", 3, KEY, [READ_ONLY], "key",
            "Fails: reads are not tracked", Run(|cx, a| describe(cx, a, not_tracked));
        "object|help", 2, NONE, [HELP], "",
            "Lists the subcommands", Parse(help);
        "memory", -2, NONE, [CONTAINER], "",
            "Commands for sizes", Parse(help);
        "memory|usage", -3, KEY, [READ_ONLY, READS_PART], "key [SAMPLES count]",
            "Returns the stored bytes of a key, before compression", Run(usage);
        "memory|help", 2, NONE, [HELP], "",
            "Lists the subcommands", Parse(help);
    }
}

fn describe(
    cx: &mut Context,
    arguments: &Arguments,
    property: fn(&Key, &Row) -> Result<Value, Stop>,
) -> Result<Value, Stop> {
    let key = arguments.key()?;
    cx.get(&key)?.map_or(Ok(Value::Null), |row| property(&key, &row))
}

fn head(key: &Key, row: &Row) -> Result<Head, Stop> {
    Head::decode(row.tag, &row.value).map_err(|_| Stop::damaged(key))
}

fn encoding(key: &Key, row: &Row) -> Result<Value, Stop> {
    let is_integer = |text: &[u8]| parse_integer(text).is_some();
    Ok(Value::bulk(match row.tag.value_type {
        ValueType::String if is_integer(&row.value) => "int",
        ValueType::String if row.value.len() <= EMBEDDED_BYTES_MAX => "embstr",
        ValueType::String | ValueType::Json => "raw",
        ValueType::Stream => "stream",
        ValueType::Hash | ValueType::Set if row.tag.has_pages => "hashtable",
        ValueType::List if row.tag.has_pages => "quicklist",
        ValueType::SortedSet if row.tag.has_pages => "skiplist",
        ValueType::Set if head(key, row)?.inline_items().all(|item| is_integer(&item.key)) => {
            "intset"
        }
        _ => "listpack",
    }))
}

/// Browsers of keys ask for it without a fallback. With 0, no tool deletes a key as unused.
fn idle_time(_: &Key, _: &Row) -> Result<Value, Stop> {
    Ok(Value::Integer(0))
}

fn not_tracked(_: &Key, _: &Row) -> Result<Value, Stop> {
    Err(Stop::error("access frequency is not tracked: see `flotilla cluster hot-keys`"))
}

fn usage(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    for pair in arguments.words[1..].chunks(2) {
        match pair {
            // The size is exact, so it needs no samples.
            [option, count] if is(option, "samples") && integer(count)? >= 0 => {}
            _ => return Err(syntax_error().into()),
        }
    }
    describe(cx, arguments, |key, row| {
        let page_bytes = if row.tag.has_pages { head(key, row)?.page_bytes() } else { 0 };
        Ok(number((key.as_bytes().len() + row.value.len()) as u64 + page_bytes))
    })
}
