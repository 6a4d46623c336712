//! Collects the fields of a JSON record. Its type may follow its value, so the value waits.

use crate::collection::{CollectionFields, parse_db};
use crate::lifetime::{Lifetime, LifetimeField};
use crate::object::{Dialect, is_string, unquoted, value_text};
use crate::property::Property;
use crate::record::{Draft, Field, Record, excerpt};
use crate::{InputOptions, Warnings, dump};
use anyhow::{anyhow, bail, ensure};
use flotilla_api::http::parse_document;
use flotilla_types::ValueType;
use serde_json::value::RawValue;

/// The type of a key that has vanished during the dump.
pub(super) const NO_TYPE: &str = "none";

#[derive(Default)]
pub(super) struct Content<'a> {
    pub(super) draft: Draft,
    /// With the name of its field.
    pub(super) value: Option<(&'a str, &'a RawValue)>,
    pub(super) has_null_value: bool,
    pub(super) value_type: Option<ValueType>,
    pub(super) has_vanished: bool,
    /// Those of Flotilla's own exports.
    pub(super) collection: CollectionFields<'a>,
    pub(super) lifetime: Lifetime,
}

impl Content<'_> {
    /// Returns false if the field is not a type, a database or a known kind of expiry.
    pub(super) fn set_property(
        &mut self,
        name: &str,
        json: &RawValue,
        options: &InputOptions,
    ) -> anyhow::Result<bool> {
        let is_unset = matches!(json.get(), "null" | "\"\"");
        match (LifetimeField::named(name), Property::named(name)) {
            (Some(_), _) | (_, Some(Property::Type | Property::Database)) if is_unset => {}
            (Some(field), _) => match json.get().parse() {
                Ok(number) => self.lifetime.set_number(field, name, number, options)?,
                Err(_) => self.lifetime.set_text(field, name, unquoted(json), options)?,
            },
            (_, Some(Property::Type)) => self.set_type(name, unquoted(json))?,
            (_, Some(Property::Database)) => self.draft.space = parse_db(json.get())?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn set_type(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        self.has_vanished = text.eq_ignore_ascii_case(NO_TYPE);
        let text = if self.has_vanished { ValueType::String.name() } else { text.trim() };
        let Some(value_type) = dump::value_type_named(text) else {
            bail!(
                "`{0}` is `{1}`: expected string, hash, list, set, zset, stream or json; delete \
                 the records of other types, or if `{0}` is not the type of the key and all values \
                 are strings, use --ignore-field '{0}'",
                excerpt(name),
                excerpt(text)
            );
        };
        let earlier = self.value_type.replace(value_type);
        ensure!(earlier.is_none_or(|earlier| earlier == value_type), "the record has two types");
        Ok(())
    }

    /// One record, or the parts of a large collection.
    pub(super) fn finish(
        self,
        line: u64,
        dialect: Dialect,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Vec<Record>> {
        let Content { mut draft, value, value_type, mut lifetime, .. } = self;
        let is_document = value_type == Some(ValueType::Json);
        let dumped_type = value_type.filter(|value_type| value_type.is_collection());
        if self.has_vanished {
            lifetime.end();
        }
        match value {
            _ if dumped_type.is_some() || self.has_vanished => {
                let encoded = draft.value.replace(Vec::new());
                ensure!(encoded.is_none(), "the items of a collection belong in `value`, as JSON");
            }
            Some((name, json)) if is_document && !is_string(json) => {
                draft.set(Field::Value, name, json.get().to_owned())?;
            }
            Some((name, json)) => dialect.set(&mut draft, Field::Value, name, json, options)?,
            None => {}
        }
        if let Some((part, items)) = self.collection.finish()? {
            draft.part = Some(part);
            draft.value = Some(items);
        } else if draft.value.is_none() && dialect != Dialect::Plain {
            // Both stores omit an empty value.
            draft.value = Some(Vec::new());
        } else if draft.value.is_none() && self.has_null_value {
            draft.value = Some(value_text("value", RawValue::NULL, options)?.into_bytes());
        }
        let mut record = Record { is_document, ..draft.finish(line)? };
        lifetime.apply(&mut record, warnings);
        if is_document {
            parse_document(&record.value, usize::MAX)
                .map_err(|problem| anyhow!("`value` is not a document: {}", problem.detail))?;
        }
        let Some(value_type) = dumped_type else { return Ok(vec![record]) };
        let json = value.map_or(RawValue::NULL, |(_, json)| json);
        dump::to_parts(&record, value_type, json, options, warnings)
    }
}
