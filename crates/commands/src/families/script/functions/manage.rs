//! The subcommands of `FUNCTION`.

use super::catalog::damaged;
use super::{Catalog, Library, ListedFunction, NOT_FOUND, Owner, dump, exists_error};
use crate::arguments::{Arguments, is, shown};
use crate::families::script::name_of;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Value};
use flotilla_lua::{FUNCTION_FLAGS, library_name};
use flotilla_types::Key;
use std::collections::BTreeSet;

/// An unknown option is usually the code in the wrong place, which Redis quotes whole.
const QUOTED_BYTES_MAX: usize = 4 << 10;

pub(super) fn load(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let (code, options) = arguments.words.split_last().expect("the arity is checked");
    if let Some(unknown) = options.iter().find(|option| !is(option, "replace")) {
        let quoted = &unknown[..unknown.len().min(QUOTED_BYTES_MAX)];
        let option = String::from_utf8_lossy(quoted.trim_ascii_end());
        return Err(Stop::error(format_args!("Unknown option given: {option}")));
    }
    let name = library_name(code).map_err(Stop::error)?;
    let sha = name_of(cx, code)?;
    let mut catalog = open_for_change(cx)?;
    match catalog.find(name.as_bytes()) {
        Some(_) if options.is_empty() => return Err(exists_error(&name).into()),
        // Each process of an application loads the same code when it starts.
        Some(stored) if stored.sha == sha => return Ok(Value::bulk(name)),
        _ => {}
    }
    catalog.remove(cx, |library| library.name == name)?;
    catalog.add(cx, name.clone(), sha, code)?;
    catalog.save(cx)?;
    Ok(Value::bulk(name))
}

pub(super) fn delete(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let name = &arguments.words[0];
    let mut catalog = open_for_change(cx)?;
    if catalog.find(name).is_none() {
        let is_shared = Catalog::open(cx, Owner::Shared)?.find(name).is_some();
        return Err(if is_shared { cx.deny("a shared library") } else { Stop::error(NOT_FOUND) });
    }
    catalog.remove(cx, |library| library.name == *name)?;
    catalog.save(cx)?;
    Ok(Value::OK)
}

pub(super) fn flush(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    match arguments.words {
        [] => {}
        [mode] if is(mode, "sync") || is(mode, "async") => {}
        [_] => return Err(Stop::error("FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => return Err(too_many_arguments("flush")),
    }
    let mut catalog = open_for_change(cx)?;
    catalog.remove(cx, |_| true)?;
    catalog.save(cx)?;
    Ok(Value::OK)
}

pub(super) fn list(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let mut with_code = false;
    let mut pattern = None;
    let mut words = arguments.words.iter();
    while let Some(word) = words.next() {
        if is(word, "withcode") && !with_code {
            with_code = true;
        } else if is(word, "libraryname") && pattern.is_none() {
            let missing = || Stop::error("library name argument was not given");
            pattern = Some(&words.next().ok_or_else(missing)?[..]);
        } else {
            return Err(Stop::error(format_args!("Unknown argument {}", shown(word))));
        }
    }
    let pattern_text = pattern.unwrap_or(b"*");
    let pattern = Pattern::parse(&pattern_text.to_ascii_lowercase())?;
    let mut replies = Vec::new();
    let mut code_keys = Vec::new();
    for (owner, library) in unhidden(&open_visible(cx)?) {
        cx.charge(library.name.len() * pattern_text.len() / 16)?;
        if pattern.matches(library.name.to_ascii_lowercase().as_bytes()) {
            replies.push(vec![
                ("library_name", Value::bulk(&library.name)),
                ("engine", Value::bulk("LUA")),
                ("functions", Value::Array(library.functions.iter().map(describe).collect())),
            ]);
            code_keys.push(owner.code_key(&library.sha));
        }
    }
    if with_code {
        for (fields, code) in replies.iter_mut().zip(read_codes(cx, code_keys)?) {
            fields.push(("library_code", Value::Bulk(code)));
        }
    }
    Ok(Value::Array(replies.into_iter().map(Value::Map).collect()))
}

/// A running function blocks no other command, so none is reported.
pub(super) fn stats(cx: &mut Context, _: &Arguments) -> Result<Value, Stop> {
    let catalogs = open_visible(cx)?;
    let libraries = unhidden(&catalogs);
    let functions: usize = libraries.iter().map(|(_, library)| library.functions.len()).sum();
    let counts = Value::Map(vec![
        ("libraries_count", Value::Integer(libraries.len() as i64)),
        ("functions_count", Value::Integer(functions as i64)),
    ]);
    let engines = Value::Map(vec![("LUA", counts)]);
    Ok(Value::Map(vec![("running_script", Value::Null), ("engines", engines)]))
}

/// Has the libraries that the same user's `FUNCTION RESTORE` would replace. A user who cannot write
/// gets the shared ones.
pub(super) fn dump(cx: &mut Context, _: &Arguments) -> Result<Value, Stop> {
    let owner = if may_write(cx) { Owner::of(cx.caller()) } else { Owner::Shared };
    let catalog = Catalog::open(cx, owner)?;
    let keys = catalog.libraries().iter().map(|library| catalog.owner().code_key(&library.sha));
    let codes = read_codes(cx, keys)?;
    dump::encode(cx, &codes).map(Value::Bulk)
}

pub(super) fn restore(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let policy = match &arguments.words[1..] {
        [] => &b"append"[..],
        [policy] if ["append", "replace", "flush"].iter().any(|known| is(policy, known)) => policy,
        [_] => {
            return Err(Stop::error(
                "Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
        _ => return Err(too_many_arguments("restore")),
    };
    let mut catalog = open_for_change(cx)?;
    let codes = dump::decode(cx, &arguments.words[0])?;
    let names: Result<Vec<String>, _> = codes.iter().map(|code| library_name(code)).collect();
    let names = names.map_err(Stop::error)?;
    catalog.remove(cx, |library| {
        is(policy, "flush") || (is(policy, "replace") && names.contains(&library.name))
    })?;
    for (name, code) in names.into_iter().zip(&codes) {
        let sha = name_of(cx, code)?;
        catalog.add(cx, name, sha, code)?;
    }
    catalog.save(cx)?;
    Ok(Value::OK)
}

fn may_write(cx: &Context) -> bool {
    let rights = &cx.caller().rights;
    rights.is_admin || !rights.write.is_empty()
}

fn open_for_change(cx: &mut Context) -> Result<Catalog, Stop> {
    if !may_write(cx) {
        return Err(cx.deny("libraries for writing"));
    }
    Catalog::open(cx, Owner::of(cx.caller()))
}

fn open_visible(cx: &mut Context) -> Result<Vec<Catalog>, Stop> {
    Owner::visible_to(cx.caller()).into_iter().map(|owner| Catalog::open(cx, owner)).collect()
}

/// A user's library hides a shared one with the same name, if it has all its functions.
fn unhidden(catalogs: &[Catalog]) -> Vec<(&Owner, &Library)> {
    let mut libraries = Vec::new();
    for catalog in catalogs {
        libraries.extend(catalog.libraries().iter().map(|library| (catalog.owner(), library)));
    }
    libraries.sort_by_key(|&(_, library)| &library.name);
    let names = |library: &Library| -> BTreeSet<String> {
        library.functions.iter().map(|function| function.name.to_ascii_lowercase()).collect()
    };
    libraries.dedup_by(|(_, shared), (_, own)| {
        shared.name == own.name && names(shared).is_subset(&names(own))
    });
    libraries
}

/// Reads all rows before it fails, so that a node without a replica fetches them in one round.
fn read_codes(cx: &mut Context, keys: impl IntoIterator<Item = Key>) -> Result<Vec<Bytes>, Stop> {
    let rows: Result<Vec<_>, _> = keys.into_iter().map(|key| cx.internal_row(&key)).collect();
    rows?.into_iter().map(|row| row.ok_or_else(damaged)).collect()
}

fn describe(function: &ListedFunction) -> Value {
    let flags = (0..).zip(FUNCTION_FLAGS).filter(|(bit, _)| function.flags & (1 << bit) != 0);
    let description = function.description.clone().map(Bytes::from);
    Value::Map(vec![
        ("name", Value::bulk(&function.name)),
        ("description", description.map_or(Value::Null, Value::Bulk)),
        ("flags", Value::Set(flags.map(|(_, flag)| Value::Status(flag)).collect())),
    ])
}

fn too_many_arguments(subcommand: &str) -> Stop {
    Stop::error(format_args!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try FUNCTION HELP."
    ))
}
