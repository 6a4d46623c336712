//! Commands that estimate the number of distinct elements. Their values are strings.

mod sketch;

use crate::arguments::Arguments;
use crate::error_kind::WRONG_TYPE;
use crate::events::EventRule;
use crate::table::{ALL, ONE, commands};
use crate::{Context, Lifetime, Stop};
use flotilla_api::redis::Value;
use flotilla_types::Key;
use sketch::{Invalid, Sketch};

commands! {
    "hyperloglog" {
        "pfadd", -2, ONE, [WRITE, DENY_OOM, FAST], "key [element...]",
            "Adds elements to a HyperLogLog", Run(pfadd);
        "pfcount", -2, ALL, [READ_ONLY], "key...",
            "Estimates the number of distinct elements", Run(pfcount);
        "pfmerge", -2, ALL, [WRITE, DENY_OOM], "destination [source...]",
            "Adds other HyperLogLogs to one", Run(pfmerge),
            event: EventRule::Edits("pfadd");
    }
}

fn load(cx: &mut Context, key: &Key) -> Result<Option<Sketch>, Stop> {
    let Some(value) = cx.string(key)? else { return Ok(None) };
    let text = match Sketch::decode(&value) {
        Ok(sketch) => return cx.charge(value.len() / 4).map(|()| Some(sketch)),
        Err(Invalid::Header) => {
            format!("{WRONG_TYPE} Key is not a valid HyperLogLog string value.")
        }
        Err(Invalid::Runs) => "INVALIDOBJ Corrupted HLL object detected".to_owned(),
    };
    Err(Value::Error(text).into())
}

fn union(cx: &mut Context, arguments: &Arguments) -> Result<Sketch, Stop> {
    let mut union = load(cx, &arguments.key()?)?.unwrap_or_else(Sketch::new);
    for word in &arguments.words[1..] {
        if let Some(sketch) = load(cx, &arguments.key_of(word)?)? {
            union.merge(&sketch);
        }
    }
    Ok(union)
}

fn pfadd(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key = arguments.key()?;
    let old = load(cx, &key)?;
    let mut has_changed = old.is_none();
    let mut sketch = old.unwrap_or_else(Sketch::new);
    for element in &arguments.words[1..] {
        cx.charge(5 + element.len() / 64)?;
        has_changed |= sketch.add(element);
    }
    if has_changed {
        cx.store_string(&key, sketch.encode().into(), Lifetime::Keep)?;
    }
    Ok(Value::Integer(has_changed.into()))
}

/// Unlike Redis, it does not cache the count in the value: a write costs more than counting.
fn pfcount(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Ok(Value::Integer(union(cx, arguments)?.count()))
}

fn pfmerge(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let union = union(cx, arguments)?;
    cx.store_string(&arguments.key()?, union.encode().into(), Lifetime::Keep)?;
    Ok(Value::OK)
}
