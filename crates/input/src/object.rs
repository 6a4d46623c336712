//! Converts one JSON object to a record, as Flotilla, Consul or etcd means it.

use crate::collection::{CollectionFields, parse_db};
use crate::document::DOCUMENTS_ADVICE;
use crate::record::{Draft, Field, Record, excerpt, is_same_name};
use crate::{InputOptions, Warnings};
use anyhow::{anyhow, bail, ensure};
use flotilla_api::http::{Text, parse_document};
use flotilla_commands::functions::library_name;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// The store that wrote a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Plain,
    /// Values are base64.
    Consul,
    /// Keys and values are base64.
    Etcd,
}

const MARKERS: [(&str, Dialect); 2] = [("flags", Dialect::Consul), ("mod_revision", Dialect::Etcd)];

/// The fields of other stores, with the warning if one is in use.
const FOREIGN_FIELDS: [(Dialect, &str, Option<&str>); 10] = [
    (Dialect::Consul, "flags", Some("Consul's flags are not imported")),
    (Dialect::Consul, "session", Some("Consul's sessions are not imported: locked keys stay")),
    (Dialect::Consul, "namespace", Some("Consul's namespaces are not imported")),
    (Dialect::Consul, "partition", Some("Consul's partitions are not imported")),
    (Dialect::Consul, "lock_index", None),
    (Dialect::Consul, "create_index", None),
    (Dialect::Consul, "modify_index", None),
    (Dialect::Etcd, "lease", Some("etcd's leases are not imported: their keys do not expire")),
    (Dialect::Etcd, "create_revision", None),
    (Dialect::Etcd, "mod_revision", None),
];

/// All fields in their order, also repeated ones.
pub(super) struct Object<'a>(Vec<(Text<'a>, &'a RawValue)>);

impl Object<'_> {
    /// Recognizes a store by a field that it writes into every record.
    pub(super) fn dialect(&self, options: &InputOptions) -> anyhow::Result<Dialect> {
        for (marker, dialect) in MARKERS {
            let Some(position) = self.position(marker) else { continue };
            let content = self.0[position].1.get().trim_matches('"');
            let is_numeric = matches!(content, "null" | "") || content.parse::<f64>().is_ok();
            if !is_numeric || self.position("key").is_none() {
                continue;
            }
            // The flag may be meant for an export, or for a field with the same name.
            if Field::named(marker, options).is_some() {
                return Err(dialect.ambiguity());
            }
            return Ok(dialect);
        }
        Ok(Dialect::Plain)
    }

    /// Both stores write their marker before the value.
    pub(super) fn has_order_of_export(&self) -> bool {
        let marker = MARKERS.iter().find_map(|(marker, _)| self.position(marker));
        self.position("value").is_none_or(|value| marker < Some(value))
    }

    fn position(&self, wanted: &str) -> Option<usize> {
        self.fields().position(|(name, _)| is_same_name(name, wanted))
    }

    pub(super) fn to_record(
        &self,
        line: u64,
        dialect: Dialect,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Record> {
        if self.is_library(options) {
            return self.to_library(line, options);
        }
        let mut draft = Draft::default();
        let mut has_null_value = false;
        let mut is_document = false;
        let mut collection = CollectionFields::default();
        for (name, json) in self.fields() {
            let is_null = json.get() == "null";
            match Field::named(name, options) {
                Some(Field::Value) if is_null => has_null_value = true,
                Some(_) if is_null => {}
                Some(field) => dialect
                    .set(&mut draft, field, name, json, options)
                    .map_err(|error| self.recommend_documents(error, options))?,
                None if name == "db" => draft.space = parse_db(json.get())?,
                None if name == "type" && json.get() == "\"json\"" => is_document = true,
                None if self.is_collection(options) && collection.set(name, json.get()) => {}
                None if name == "error" && is_null => {}
                None => {
                    let is_this = |(store, known, _): &&(Dialect, &str, _)| {
                        *store == dialect && is_same_name(name, known)
                    };
                    let Some((.., warning)) = FOREIGN_FIELDS.iter().find(is_this) else {
                        return Err(self.unknown_field(name, json, options));
                    };
                    let is_in_use =
                        !matches!(json.get().trim_matches('"'), "0" | "null" | "" | "default");
                    if is_in_use && let Some(warning) = warning {
                        warnings.add(line, warning);
                    }
                }
            }
        }
        if let Some((part, items)) = collection.finish()? {
            draft.part = Some(part);
            draft.value = Some(items);
        } else if draft.value.is_none() && dialect != Dialect::Plain {
            // Both stores omit an empty value.
            draft.value = Some(Vec::new());
        } else if draft.value.is_none() && has_null_value {
            draft.value = Some(value_text("value", RawValue::NULL, options)?.into_bytes());
        }
        let record = draft.finish(line)?;
        if is_document {
            parse_document(&record.value, usize::MAX)
                .map_err(|problem| anyhow!("`value` is not a document: {}", problem.detail))?;
        }
        Ok(Record { is_document, ..record })
    }

    /// A user's records may have the same fields, but then the options name them.
    fn is_library(&self, options: &InputOptions) -> bool {
        let [(first, _), (second, _)] = &self.0[..] else { return false };
        let mut names = [&*first.0, &*second.0];
        names.sort_unstable();
        matches!(names, ["code" | "code_b64", "library"])
            && names.iter().all(|name| Field::named(name, options).is_none())
    }

    fn to_library(&self, line: u64, options: &InputOptions) -> anyhow::Result<Record> {
        let mut draft = Draft::default();
        for (name, json) in self.fields() {
            let field = match name {
                "library" => Field::Key,
                "code" => Field::Value,
                _ => Field::ValueBase64,
            };
            Dialect::Plain.set(&mut draft, field, name, json, options)?;
        }
        let record = draft.finish(line)?;
        let declared = library_name(&record.value)
            .map_err(|error| anyhow!("invalid `code` of a library of functions: {error}"))?;
        ensure!(
            record.key.split(|byte| *byte == b'@').next() == Some(declared.as_bytes()),
            "`library` differs from the name `{}` in the first line of its code",
            excerpt(&declared)
        );
        Ok(Record { is_library: true, ..record })
    }

    fn is_collection(&self, options: &InputOptions) -> bool {
        let has = |wanted| self.fields().any(|(name, _)| name == wanted);
        let is_value = |name| Field::named(name, options).is_some_and(Field::is_value);
        has("type")
            && (has("items") || has("length"))
            && !self.fields().any(|(name, _)| is_value(name))
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = (&str, &RawValue)> {
        self.0.iter().map(|(name, json)| (&*name.0, *json))
    }

    /// A record without a value is probably meant as a document.
    fn recommend_documents(&self, error: anyhow::Error, options: &InputOptions) -> anyhow::Error {
        let is_value = |(name, _)| Field::named(name, options).is_some_and(Field::is_value);
        if self.fields().any(is_value) || self.is_collection(options) {
            return error;
        }
        anyhow!("{error:#}; {DOCUMENTS_ADVICE}")
    }

    /// Ignoring a field, such as `ttl`, could change the data.
    fn unknown_field(&self, name: &str, json: &RawValue, options: &InputOptions) -> anyhow::Error {
        let has = |is_wanted: fn(Field) -> bool| {
            self.fields().any(|(name, _)| Field::named(name, options).is_some_and(is_wanted))
        };
        if name == "error" && !has(Field::is_key) {
            let problem: serde_json::Value = serde_json::from_str(json.get()).unwrap_or_default();
            let detail = problem["detail"].as_str().unwrap_or("the server gave no reason");
            return anyhow!("{detail}: the export failed here, so export again");
        }
        let name = excerpt(name);
        let list = self.fields().find(|(_, json)| json.get().starts_with('['));
        let next_step = if has(Field::is_key) && has(Field::is_value) {
            format!(
                "expected key, value, key_b64, value_b64 or expires_at_ms; to leave it out, use \
                 --ignore-field '{name}'"
            )
        } else if has(Field::is_key) {
            format!("name the field that has the value with --value-field; {DOCUMENTS_ADVICE}")
        } else if let Some((list, _)) = list {
            format!(
                "if the records are in `{0}`, use `jq '.\"{0}\"' FILE | flotilla import`; if the \
                 names are the keys, use --format map; {DOCUMENTS_ADVICE}",
                excerpt(list)
            )
        } else {
            format!(
                "name the fields with --key-field and --value-field; if the names are the keys, \
                 use --format map; {DOCUMENTS_ADVICE}"
            )
        };
        anyhow!("unknown field `{name}`: {next_step}")
    }
}

impl Dialect {
    pub(super) fn ambiguity(self) -> anyhow::Error {
        anyhow!(
            "the record may be from {self}, which uses base64: use --format {} to decode it, or \
             --format json if it is plain text",
            self.to_string().to_lowercase()
        )
    }

    fn set(
        self,
        draft: &mut Draft,
        field: Field,
        name: &str,
        json: &RawValue,
        options: &InputOptions,
    ) -> anyhow::Result<()> {
        let encoded = match (self, field) {
            (_, Field::Ignored) => return Ok(()),
            (Dialect::Etcd, Field::Key) => Field::KeyBase64,
            (Dialect::Etcd | Dialect::Consul, Field::Value) => Field::ValueBase64,
            _ => field,
        };
        let text = match encoded {
            Field::Value => value_text(name, json, options)?,
            Field::Key if json.get().parse::<i128>().is_ok() => value_text(name, json, options)?,
            _ if is_string(json) => string(name, json)?,
            Field::ExpiresAt => json.get().to_owned(),
            _ => bail!("`{name}` is {}, not a string: put it in quotes", kind(json)),
        };
        match draft.set(encoded, name, text) {
            Err(error) if encoded != field => bail!(
                "{error}, although the record looks like one of {self}: if it is plain text, use \
                 --format json"
            ),
            result => result,
        }
    }
}

/// The text to store for a value.
pub(super) fn value_text(
    name: &str,
    json: &RawValue,
    options: &InputOptions,
) -> anyhow::Result<String> {
    if is_string(json) {
        return string(name, json);
    }
    if !options.json_values {
        bail!(
            "`{}` is {}, not a string: put it in quotes, or store its JSON text with --json-values",
            excerpt(name),
            kind(json)
        );
    }
    Ok(json.get().to_owned())
}

fn is_string(json: &RawValue) -> bool {
    json.get().starts_with('"')
}

pub(super) fn string(name: &str, json: &RawValue) -> anyhow::Result<String> {
    serde_json::from_str(json.get()).map_err(|_| {
        anyhow!("`{}` has a \\u escape that is half a character: correct it", excerpt(name))
    })
}

pub(super) fn kind(json: &RawValue) -> &'static str {
    match json.get().bytes().next() {
        Some(b'{') => "an object",
        Some(b'[') => "an array",
        Some(b't' | b'f') => "a boolean",
        Some(b'n') => "null",
        _ => "a number",
    }
}

impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Dialect::Plain => "Flotilla",
            Dialect::Consul => "Consul",
            Dialect::Etcd => "etcd",
        })
    }
}

impl<'de> Deserialize<'de> for Object<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Object<'de>, D::Error> {
        deserializer.deserialize_map(Object(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Object<'de> {
    type Value = Object<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Object<'de>, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}
