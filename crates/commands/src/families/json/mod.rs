//! The commands on JSON documents (docs/guides/documents.md).
//!
//! A path that begins with `$` gets one reply for each match, which is null if the match has the
//! wrong type. A legacy path gets a single reply, or an error.

mod array;
mod document;
mod read;
mod remove;
mod rewrite;
mod scalar;
mod set;
#[cfg(test)]
mod tests;

use crate::arguments::{Arguments, shown, wrong_arity};
use crate::events::EventRule;
use crate::table::describe::help;
use crate::table::{Keys, NONE, ONE, commands};
use crate::{Context, Stop};
use flotilla_api::redis::Value;
use flotilla_json::Path;
use scalar::Arithmetic;

commands! {
    "json" {
        "json.set", -4, ONE, [WRITE, DENY_OOM], "key path json [NX|XX]",
            "Sets a document, or values in it", Run(set::set);
        "json.mset", -4, Keys::range(1, -1, 3), [WRITE, DENY_OOM], "key path json...",
            "Sets values in several documents atomically", Run(set::set_many);
        "json.merge", 4, ONE, [WRITE, DENY_OOM], "key path json",
            "Applies a merge patch (RFC 7396)", Run(set::merge);
        "json.get", -2, ONE, [READ_ONLY, READS_PART],
            "key [INDENT text] [NEWLINE text] [SPACE text] [path...]",
            "Returns a document, or values in it, as JSON", Run(read::get);
        "json.mget", -3, Keys::range(1, -2, 1), [READ_ONLY, READS_PART], "key... path",
            "Returns the values at one path in several documents", Run(read::get_many);
        "json.del", -2, ONE, [WRITE, REMOVE], "key [path]",
            "Deletes values, and the key if nothing remains", Run(remove::delete);
        "json.forget", -2, ONE, [WRITE, REMOVE], "key [path]",
            "The same as JSON.DEL", Run(remove::delete),
            event: EventRule::Edits("json.del");
        "json.clear", -2, ONE, [WRITE, REMOVE], "key [path]",
            "Empties arrays and objects, and sets numbers to 0", Run(remove::clear);
        "json.type", -2, ONE, [READ_ONLY, READS_PART], "key [path]",
            "Returns the types of values", Run(read::type_name);
        "json.numincrby", 4, ONE, [WRITE], "key path number",
            "Adds to numbers", Run(|cx, a| scalar::calculate(cx, a, Arithmetic::Add));
        "json.nummultby", 4, ONE, [WRITE], "key path number",
            "Multiplies numbers", Run(|cx, a| scalar::calculate(cx, a, Arithmetic::Multiply));
        "json.numpowby", 4, ONE, [WRITE], "key path number",
            "Raises numbers to a power", Run(|cx, a| scalar::calculate(cx, a, Arithmetic::Raise));
        "json.toggle", 3, ONE, [WRITE], "key path",
            "Negates booleans", Run(scalar::toggle);
        "json.strappend", -3, ONE, [WRITE, DENY_OOM], "key [path] json",
            "Appends to strings", Run(scalar::append);
        "json.strlen", -2, ONE, [READ_ONLY, READS_PART], "key [path]",
            "Returns the lengths of strings in bytes", Run(read::string_length);
        "json.arrappend", -4, ONE, [WRITE, DENY_OOM], "key path json...",
            "Appends to arrays", Run(array::append);
        "json.arrinsert", -5, ONE, [WRITE, DENY_OOM], "key path index json...",
            "Inserts into arrays, before the index", Run(array::insert);
        "json.arrindex", -4, ONE, [READ_ONLY, READS_PART], "key path json [start [stop]]",
            "Returns the first position of a value in arrays, or -1", Run(array::position);
        "json.arrlen", -2, ONE, [READ_ONLY, READS_PART], "key [path]",
            "Returns the lengths of arrays", Run(read::array_length);
        "json.arrpop", -2, ONE, [WRITE, POP], "key [path [index]]",
            "Removes and returns an element of arrays, by default the last", Run(array::pop);
        "json.arrtrim", 5, ONE, [WRITE, REMOVE], "key path start stop",
            "Keeps only a range of arrays", Run(array::trim);
        "json.objkeys", -2, ONE, [READ_ONLY, READS_PART], "key [path]",
            "Returns the names in objects", Run(read::names);
        "json.objlen", -2, ONE, [READ_ONLY, READS_PART], "key [path]",
            "Counts the members of objects", Run(read::object_length);
        "json.resp", -2, ONE, [READ_ONLY, READS_PART], "key [path]",
            "Returns values as nested replies", Run(read::as_replies);
        "json.debug", -2, NONE, [CONTAINER], "",
            "Commands that describe a document", Parse(help);
        "json.debug|memory", -3, Keys::range(2, 2, 1), [READ_ONLY, READS_PART], "key [path]",
            "Returns the stored bytes of values, before compression", Run(read::stored_bytes);
        "json.debug|help", 2, NONE, [HELP], "",
            "Lists the subcommands", Parse(help);
    }
}

/// A path in the arguments.
struct Target<'a> {
    text: &'a [u8],
    path: Path,
}

impl<'a> Target<'a> {
    /// The default of all commands.
    const ROOT: &'static [u8] = b".";

    fn parse(cx: &mut Context, text: &'a [u8]) -> Result<Target<'a>, Stop> {
        let path = Path::parse(text).map_err(Stop::error)?;
        cx.charge(text.len())?;
        Ok(Target { text, path })
    }

    /// Of a command whose arguments are `key [path]`.
    fn optional(cx: &mut Context, arguments: &Arguments<'a>) -> Result<Target<'a>, Stop> {
        match arguments.words {
            [_] => Target::parse(cx, Target::ROOT),
            [_, text] => Target::parse(cx, text),
            _ => Err(wrong_arity(arguments.name).into()),
        }
    }

    fn is_legacy(&self) -> bool {
        self.path.is_legacy()
    }

    fn missing(&self) -> Stop {
        Stop::error(format_args!("Path '{}' does not exist", shown(self.text)))
    }

    /// The reply to a change. `results` has `None` for each match that is not of the `kind`.
    fn reply(&self, results: Vec<Option<Value>>, kind: &str) -> Result<Value, Stop> {
        if self.is_legacy() { self.last(results, kind) } else { Ok(each_or_null(results)) }
    }

    fn last<T>(&self, results: Vec<Option<T>>, kind: &str) -> Result<T, Stop> {
        results.into_iter().flatten().next_back().ok_or_else(|| {
            Stop::error(format_args!("Path '{}' does not exist or not {kind}", shown(self.text)))
        })
    }
}

fn each_or_null(results: impl IntoIterator<Item = Option<Value>>) -> Value {
    Value::Array(results.into_iter().map(|result| result.unwrap_or(Value::Null)).collect())
}

fn count(number: usize) -> Value {
    Value::Integer(number as i64)
}

/// Clients recognize this error by its text.
fn missing_key() -> Stop {
    Stop::error("could not perform this operation on a key that doesn't exist")
}

/// For an option of newer versions of Redis.
fn unsupported(option: &[u8]) -> Stop {
    let option = shown(option).to_uppercase();
    Stop::error(format_args!("the option {option} is not supported: see docs/guides/documents.md"))
}
