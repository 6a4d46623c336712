//! Converts a JSON object to a document.

use super::loss::is_integer;
use super::number::{self, Marks};
use super::{Members, find_ignored, find_name, find_number_field};
use crate::object::{Object, kind, string};
use crate::record::{Record, excerpt};
use crate::{InputOptions, Warnings};
use anyhow::{Context, anyhow, bail, ensure};
use serde_json::value::RawValue;

pub(crate) fn from_object(
    object: &Object<'_>,
    line: u64,
    options: &InputOptions,
    warnings: &mut Warnings,
) -> anyhow::Result<Record> {
    let key = key_of(object, options.key_name())?;
    let is_placeholder = !key.is_empty() && options.is_empty_value(&key);
    ensure!(!is_placeholder, "the key is `{}`: fill it in", excerpt(&key));
    if key.trim() != key || key.contains(char::is_control) {
        warnings.add(line, "a key is imported with spaces around it, or with a control character");
    }
    members_of(object, line, options, warnings)?.into_record(&key, line, options, warnings)
}

/// For `--format map`.
pub(crate) fn from_map_entry(
    key: &str,
    json: &RawValue,
    line: u64,
    options: &InputOptions,
    warnings: &mut Warnings,
) -> anyhow::Result<Record> {
    ensure!(
        json.get().starts_with('{'),
        "`{}` is not a JSON object: --documents needs one object for each record",
        excerpt(key)
    );
    let object = serde_json::from_str(json.get())?;
    members_of(&object, line, options, warnings)?.into_record(key, line, options, warnings)
}

fn members_of(
    object: &Object<'_>,
    line: u64,
    options: &InputOptions,
    warnings: &mut Warnings,
) -> anyhow::Result<Members> {
    if object.has_type_and_value() {
        warnings.add(
            line,
            "the record looks like a key of a dump, but becomes a document: without --documents, \
             the key gets its type, TTL and database",
        );
    }
    let names = Vec::from_iter(object.fields().map(|(name, _)| name));
    let ignored = find_ignored(&names, line, options, warnings);
    let find_numeric = |wanted: &String| find_number_field(&names, wanted, line, warnings);
    let numeric = Vec::from_iter(options.number_field.iter().filter_map(find_numeric));
    let marks = options.decimal_mark.map_or(Marks::Point, Marks::Declared);
    let mut members = Members::default();
    for (position, (name, json)) in object.fields().enumerate() {
        if ignored.contains(&position) {
            continue;
        }
        let is_numeric = numeric.contains(&position);
        let may_change = is_numeric || !options.empty_value.is_empty();
        let text = may_change.then(|| serde_json::from_str::<String>(json.get()).ok()).flatten();
        match text.as_deref().map(str::trim) {
            Some(text) if options.is_empty_value(text) => {}
            Some("") if is_numeric => {}
            Some(text) if is_numeric => {
                let number = number::to_json(text, marks);
                members.add(name, &number.with_context(|| format!("field `{}`", excerpt(name)))?);
            }
            _ => members.add(name, json.get()),
        }
    }
    Ok(members)
}

fn key_of(object: &Object<'_>, wanted: &str) -> anyhow::Result<String> {
    let position = find_name(object.fields().map(|(name, _)| name), wanted);
    let Some((name, json)) = position.and_then(|position| object.fields().nth(position)) else {
        return Err(explain_missing_key(object, wanted));
    };
    if is_integer(json.get()) {
        return Ok(json.get().to_owned());
    }
    if !json.get().starts_with('"') {
        bail!(
            "the key `{}` is {}: expected a string, or an integer as plain digits",
            excerpt(name),
            kind(json)
        );
    }
    string(name, json)
}

fn explain_missing_key(object: &Object<'_>, wanted: &str) -> anyhow::Error {
    let other_step = match object.list_of_records() {
        Some(list) => format!(
            "if the records are in `{0}`, import the output of `jq '.\"{0}\"' FILE`",
            excerpt(list)
        ),
        None => "if the names are the keys, use --format map".to_owned(),
    };
    anyhow!(
        "the record has no field `{}` for its key: add it, or name another with --key-field; \
         {other_step}",
        excerpt(wanted)
    )
}
