//! `--documents`: converts each whole record to a JSON document.
//!
//! `object` converts JSON objects, and `row` converts the rows of a table. No name is special, as
//! `value` or `db` is in other imports: one field gives the key, and stays in the document. A
//! record is refused if its document would lose a member or the digits of an integer.

mod loss;
pub(super) mod number;
mod object;
mod row;
#[cfg(test)]
mod tests;

pub(super) use object::{from_map_entry, from_object};
pub(super) use row::DocumentColumns;

use crate::object::Object;
use crate::options::Format;
use crate::property::Property;
use crate::record::{Draft, Record, excerpt, is_same_name};
use crate::{InputOptions, Warnings};
use anyhow::{anyhow, bail, ensure};
use flotilla_api::ErrorCode;
use flotilla_api::http::parse_document;
use std::collections::BTreeMap;

/// For errors about records that do not have a key and a value.
pub(super) const DOCUMENTS_ADVICE: &str =
    "to store each whole record as a JSON document, use --documents --key-field NAME";

/// Refuses the combinations of flags that depend on the value of `--format`.
pub(super) fn check_options(options: &InputOptions) -> anyhow::Result<()> {
    match options.format {
        Some(Format::Consul | Format::Etcd) => {
            bail!("--documents cannot be used with --format consul or --format etcd: remove one")
        }
        Some(Format::Map) if options.key_field.is_some() => {
            bail!("with --format map, the names are the keys: remove --key-field")
        }
        _ => Ok(()),
    }
}

/// The position of the name that a flag means. An exact match comes first, because a record may
/// have both `id` and `_id`.
pub(super) fn find_name<'a>(names: impl Iterator<Item = &'a str>, wanted: &str) -> Option<usize> {
    let mut similar = None;
    for (position, name) in names.enumerate() {
        if name == wanted {
            return Some(position);
        }
        if similar.is_none() && is_same_name(name, wanted) {
            similar = Some(position);
        }
    }
    similar
}

/// Unlike the flag, an index does not accept a similar name.
fn find_number_field(
    names: &[&str],
    wanted: &str,
    line: u64,
    warnings: &mut Warnings,
) -> Option<usize> {
    let position = find_name(names.iter().copied(), wanted)?;
    if !warnings.found_number_fields.contains(wanted) {
        warnings.found_number_fields.insert(wanted.to_owned());
    }
    if names[position] != wanted {
        let name = excerpt(names[position]);
        warnings.add(
            line,
            &format!("the documents have `{name}`, not `{wanted}`: an index needs that spelling"),
        );
    }
    Some(position)
}

/// Runs after the last record, because JSON objects need not have the same fields.
pub(super) fn warn_about_absent_number_fields(options: &InputOptions, warnings: &mut Warnings) {
    for wanted in &options.number_field {
        if !warnings.found_number_fields.contains(wanted) {
            warnings.add(1, &format!("no record has the field `{wanted}` of --number-field"));
        }
    }
}

/// The positions of the names that `--ignore-field` leaves out.
fn find_ignored(
    names: &[&str],
    line: u64,
    options: &InputOptions,
    warnings: &mut Warnings,
) -> Vec<usize> {
    let mut ignored = Vec::new();
    for wanted in &options.ignore_field {
        let Some(first) = find_name(names.iter().copied(), wanted) else { continue };
        let name = names[first];
        if !name.eq_ignore_ascii_case(wanted) {
            let warning = format!("--ignore-field '{wanted}' leaves out `{}`", excerpt(name));
            warnings.add(line, &warning);
        }
        ignored.extend((first..names.len()).filter(|position| names[*position] == name));
    }
    ignored
}

/// Collects the members of one document.
#[derive(Default)]
struct Members {
    /// With commas between them.
    json: String,
    /// The name of a member such as `ttl`.
    expiry: Option<String>,
}

impl Members {
    fn add(&mut self, name: &str, json: &str) {
        if !self.json.is_empty() {
            self.json.push(',');
        }
        self.json.push_str(&quote(name));
        self.json.push(':');
        self.json.push_str(json);
        if Property::named(name) == Some(Property::Expiry) {
            self.expiry = Some(excerpt(name));
        }
    }

    fn into_record(
        self,
        key: &str,
        line: u64,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Record> {
        ensure!(!key.is_empty(), "the key is empty: fill it in, or delete the record");
        if let Some(name) = self.expiry {
            let warning = format!("{name} is stored in the document, and its key does not expire");
            warnings.add(line, &warning);
        }
        let json = format!("{{{}}}", self.json);
        let document = parse_document(json.as_bytes(), usize::MAX).map_err(|problem| {
            explain_member(&json).unwrap_or_else(|| anyhow!("{}", problem.detail))
        })?;
        loss::check(&json)?;
        let prefix = options.key_prefix.as_deref().unwrap_or_default();
        let mut draft = Draft::default();
        draft.key = Some(format!("{prefix}{key}").into_bytes());
        draft.value = Some(document.into());
        Ok(Record { is_document: true, ..draft.finish(line)? })
    }
}

/// An offset in the whole document would not be one in the input, so this names the member that is
/// not valid text, such as one with half of an emoji.
fn explain_member(json: &str) -> Option<anyhow::Error> {
    let object: Object<'_> = serde_json::from_str(json).ok()?;
    object.fields().find_map(|(name, value)| {
        let problem = parse_document(value.get().as_bytes(), usize::MAX).err()?;
        let is_invalid = value.get().parse::<serde_json::Value>().is_err();
        (is_invalid && problem.code == ErrorCode::BadBody)
            .then(|| anyhow!("in the value of `{}`: {}", excerpt(name), problem.detail))
    })
}

fn quote(text: &str) -> String {
    serde_json::to_string(text).expect("any text can be a JSON string")
}

/// The line of each key so far. A repeated key usually means that `--key-field` names a field that
/// is not unique, so that most records would be lost.
#[derive(Default)]
pub(super) struct SeenKeys(BTreeMap<Box<[u8]>, u64>);

impl SeenKeys {
    pub(super) fn add(&mut self, record: &Record) -> anyhow::Result<()> {
        if let Some(first) = self.0.insert(record.key.as_slice().into(), record.line) {
            bail!(
                "line {}: the key `{}` is also in line {first}: name a unique field with \
                 --key-field, or use --allow-duplicates to let the later record win",
                record.line,
                excerpt(&String::from_utf8_lossy(&record.key))
            );
        }
        Ok(())
    }
}
