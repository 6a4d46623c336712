//! Finds the records in JSON: a sequence of objects, arrays of objects, a map, or etcd's `kvs`.
//!
//! This file steps over the brackets and commas around the records, and `serde_json` parses each
//! record. So a document of any size needs the memory of one record.

use crate::document;
use crate::object::{Dialect, Object, value_text};
use crate::options::Format;
use crate::record::{Draft, Field, Record, excerpt};
use crate::text::Text;
use crate::{InputOptions, Warnings};
use anyhow::{Context, anyhow, bail};
use flotilla_api::text::BYTE_ORDER_MARK;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// The fields of the output of `etcdctl get -w json`.
const ETCD_FIELDS: [&str; 4] = ["header", "kvs", "more", "count"];

const RDBTOOLS_ADVICE: &str = "the object has no key: name its fields with --key-field and \
    --value-field; if it is from rdbtools, whose JSON has no types or TTLs, use `rdb -c protocol \
    dump.rdb | redis-cli -h HOST -p PORT --pipe`";

pub(super) struct JsonReader {
    container: Container,
    /// Whether an element has ended, so that a comma or a closing bracket must follow.
    needs_comma: bool,
    /// Whether records were inside an array or another object.
    is_nested: bool,
    /// That of `--format`, or of the first record.
    dialect: Option<Dialect>,
    /// False after the first object that is a record itself.
    may_be_dump: bool,
    /// The remaining parts of a large collection.
    later_parts: std::vec::IntoIter<Record>,
    /// The objects and the entries of maps so far.
    count: u64,
    /// Whether any record so far has a value that is not empty.
    has_values: bool,
    /// Whether the input has the `kvs` of etcd.
    is_from_etcd: bool,
    /// The `count` of the present response of etcd.
    etcd_count: u64,
    /// The keys in that response so far.
    etcd_keys: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Container {
    Top,
    Array,
    Map,
    EtcdResponse,
    EtcdArray,
}

impl JsonReader {
    pub(super) fn new(options: &InputOptions) -> JsonReader {
        let dialect = options.format.map(|format| match format {
            Format::Consul => Dialect::Consul,
            Format::Etcd => Dialect::Etcd,
            _ => Dialect::Plain,
        });
        // A document may have any fields, also those that identify another store.
        let dialect = if options.documents { Some(Dialect::Plain) } else { dialect };
        JsonReader {
            container: Container::Top,
            needs_comma: false,
            is_nested: false,
            dialect,
            may_be_dump: options.format.is_none() && !options.documents,
            later_parts: Vec::new().into_iter(),
            count: 0,
            has_values: false,
            is_from_etcd: false,
            etcd_count: 0,
            etcd_keys: 0,
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn is_nested(&self) -> bool {
        self.is_nested
    }

    pub(super) fn read(
        &mut self,
        text: &mut Text,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Option<Record>> {
        if self.later_parts.as_slice().is_empty()
            && let Some(parts) = self.read_parts(text, options, warnings)?
        {
            self.has_values |= parts.iter().any(|part| !part.value.is_empty());
            self.later_parts = parts.into_iter();
            self.count += 1;
        }
        Ok(self.later_parts.next())
    }

    fn read_parts(
        &mut self,
        text: &mut Text,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Option<Vec<Record>>> {
        use Container::{Array, EtcdArray, EtcdResponse, Map, Top};
        while let Some(next) = text.skip_while(is_space)? {
            let line = text.line();
            match (self.container, next) {
                (_, ',') if self.needs_comma => self.enter(self.container, text),
                (Array, ']') | (Map, '}') => self.return_to(Top, text),
                (EtcdResponse, '}') => self.end_etcd_response(text, warnings),
                (EtcdArray, ']') => self.return_to(EtcdResponse, text),
                (container, _) if container != Top && self.needs_comma => {
                    bail!("line {line}: invalid JSON: expected a comma or a closing bracket")
                }
                (Top, '{') if options.format == Some(Format::Map) => self.enter(Map, text),
                (Top, '{') if self.may_be_dump && starts_dump(text.preview()?, options) => {
                    self.enter(Map, text);
                }
                (Top, '{') if self.starts_etcd_response(text)? => self.enter(EtcdResponse, text),
                (Top, '[') => self.enter(Array, text),
                (Top | Array | EtcdArray, '{') => {
                    self.etcd_keys += u64::from(self.container == EtcdArray);
                    return self.read_object(text, options, warnings).map(Some);
                }
                (Map, '"') => return self.read_map_entry(text, options, warnings).map(Some),
                (EtcdResponse, '"') => self.read_etcd_field(text, options, warnings)?,
                (Map | EtcdResponse, _) => {
                    bail!("line {line}: invalid JSON: expected a name in double quotes")
                }
                (Top | Array, _) if options.documents => bail!(
                    "line {line}: not a JSON object: --documents needs one object for each record"
                ),
                (Top | Array | EtcdArray, _) => bail!(
                    "line {line}: not a JSON object: expected {{\"key\":\"…\",\"value\":\"…\"}}; \
                     for a table, use --format csv"
                ),
            }
        }
        if self.container != Top {
            bail!("line {}: the closing bracket is missing: the input is incomplete", text.line());
        }
        let is_from_etcd = self.is_from_etcd || self.dialect == Some(Dialect::Etcd);
        if is_from_etcd && self.count > 0 && !self.has_values {
            warnings.add_loss(text.line(), "no key has a value: export without --keys-only");
        }
        Ok(None)
    }

    /// Consumes an opening bracket or a comma.
    fn enter(&mut self, container: Container, text: &mut Text) {
        text.consume(1);
        self.container = container;
        self.needs_comma = false;
        self.is_nested |= container != Container::Top;
    }

    /// Consumes a closing bracket.
    fn return_to(&mut self, container: Container, text: &mut Text) {
        text.consume(1);
        self.container = container;
        self.needs_comma = true;
    }

    fn end_etcd_response(&mut self, text: &mut Text, warnings: &mut Warnings) {
        let count = std::mem::take(&mut self.etcd_count);
        let keys = std::mem::take(&mut self.etcd_keys);
        if count > keys {
            let loss = format!(
                "etcd has counted {count} keys, but this export has {keys}: export all of them"
            );
            warnings.add_loss(text.line(), &loss);
        }
        self.return_to(Container::Top, text);
    }

    fn starts_etcd_response(&self, text: &mut Text) -> anyhow::Result<bool> {
        if self.dialect.is_some_and(|dialect| dialect != Dialect::Etcd) {
            return Ok(false);
        }
        let first_name = first_value::<&str>(&text.preview()?[1..]);
        Ok(first_name.is_ok_and(|(name, _)| ETCD_FIELDS.contains(&name)))
    }

    fn read_object(
        &mut self,
        text: &mut Text,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Vec<Record>> {
        let line = text.line();
        self.needs_comma = true;
        self.may_be_dump = false;
        let may_be_rdbtools = self.container == Container::Array
            && !options.documents
            && text.rest().starts_with("{\r\n\"");
        let records = parse(text, |json| {
            let (object, length) = first_value::<Object<'_>>(json)?;
            let records = self.convert(&object, line, options, warnings).map_err(|error| {
                let is_rdbtools = may_be_rdbtools && !object.has(Field::is_key, options);
                if is_rdbtools { anyhow!(RDBTOOLS_ADVICE) } else { error }
            });
            Ok((records, length))
        })?;
        records.with_context(|| format!("line {line}"))
    }

    fn convert(
        &mut self,
        object: &Object<'_>,
        line: u64,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Vec<Record>> {
        if options.documents {
            return Ok(vec![document::from_object(object, line, options, warnings)?]);
        }
        let dialect = match self.dialect {
            _ if self.container == Container::EtcdArray => Dialect::Etcd,
            Some(dialect) => dialect,
            None => *self.dialect.insert(object.dialect(options)?),
        };
        let is_declared = self.container == Container::EtcdArray || options.format.is_some();
        if is_declared || dialect == Dialect::Plain {
            return object.to_records(Draft::default(), line, dialect, options, warnings);
        }
        if object.dialect(options)? != dialect {
            bail!(
                "earlier records are from {dialect}, which uses base64, but this one has other \
                 fields: import them separately, or choose with --format"
            );
        }
        let records = object.to_records(Draft::default(), line, dialect, options, warnings)?;
        let record = &records[0];
        // Words such as `true` are valid base64 too, but rarely that of a text.
        let is_text = str::from_utf8(&record.key).is_ok() && str::from_utf8(&record.value).is_ok();
        let is_export = self.container == Container::Array && object.has_order_of_export();
        if is_export && is_text {
            return Ok(records);
        }
        if !is_export && !is_text {
            return Err(dialect.ambiguity());
        }
        let warning = format!("decoding base64 as from {dialect}: --format json turns that off");
        warnings.add(line, &warning);
        Ok(records)
    }

    fn read_map_entry(
        &mut self,
        text: &mut Text,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Vec<Record>> {
        let line = text.line();
        let key = read_name(text)?;
        let value = parse(text, |json| first_value::<Box<RawValue>>(json))?;
        self.needs_comma = true;
        if options.documents {
            let record = document::from_map_entry(&key, &value, line, options, warnings);
            return Ok(vec![record.with_context(|| format!("line {line}"))?]);
        }
        convert_map_entry(key, &value, line, options, warnings)
            .with_context(|| format!("line {line}"))
    }

    fn read_etcd_field(
        &mut self,
        text: &mut Text,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<()> {
        let line = text.line();
        let name = read_name(text)?;
        if name == "kvs" && text.rest().starts_with('[') {
            self.enter(Container::EtcdArray, text);
            self.is_from_etcd = true;
            return Ok(());
        }
        let value = parse(text, |json| first_value::<Box<RawValue>>(json))?;
        self.needs_comma = true;
        match (name.as_str(), value.get()) {
            _ if options.ignore_field.contains(&name) => {}
            ("more", "true") => {
                warnings
                    .add_loss(line, "etcd has more keys than this file: export without --limit");
            }
            ("more", "false") | ("kvs", "null") => {}
            ("header", header) if header.starts_with('{') => {}
            // etcd's HTTP gateway writes numbers as strings.
            ("count", count) if let Ok(count) = count.trim_matches('"').parse::<f64>() => {
                self.etcd_count = count as u64;
            }
            _ => bail!(
                "line {line}: the input starts like an export of etcd, but `{}` does not fit: \
                 choose with --format json or --format map",
                excerpt(&name)
            ),
        }
        Ok(())
    }
}

/// Whether it starts like `{"user:1":{"type":`. The first entry may be longer than the preview.
fn starts_dump(json: &str, options: &InputOptions) -> bool {
    let names = || {
        let (key, length) = first_value::<String>(&json[1..]).ok()?;
        let entry = json[1 + length..].trim_start().strip_prefix(':')?;
        let (name, _) = first_value::<&str>(entry.trim_start().strip_prefix('{')?).ok()?;
        Some((key, name))
    };
    names().is_some_and(|(key, name)| {
        let is_field = Field::named(&key, options).is_some() || key == "error";
        !is_field && matches!(name, "type" | "ttl" | "expireat")
    })
}

fn convert_map_entry(
    key: String,
    json: &RawValue,
    line: u64,
    options: &InputOptions,
    warnings: &mut Warnings,
) -> anyhow::Result<Vec<Record>> {
    let mut draft = Draft::default();
    draft.set(Field::Key, "key", key.clone())?;
    let is_object = json.get().starts_with('{');
    let object = is_object.then(|| serde_json::from_str::<Object<'_>>(json.get()).ok()).flatten();
    if let Some(object) = object.as_ref().filter(|object| object.describes_key()) {
        if options.format.is_none() || !options.json_values {
            // A dump may be a single line.
            return object
                .to_records(draft, line, Dialect::Plain, options, warnings)
                .with_context(|| format!("the key `{}`", excerpt(&key)));
        }
        warnings.add(
            line,
            "the entry looks like a key of a dump, but becomes a string without its type and TTL: \
             remove --json-values to keep them",
        );
    } else if options.json_values && object.is_some_and(|object| object.resembles_dump()) {
        warnings.add(
            line,
            "the entry has the types and TTLs of a dump, but becomes a string without them: to \
             keep them, convert each key to a record with `key`, `db`, `type`, `ttl` and `value`",
        );
    }
    draft.set(Field::Value, "value", value_text(&key, json, options)?)?;
    Ok(vec![draft.finish(line)?])
}

/// Concatenated files have byte order marks in the middle.
fn is_space(character: char) -> bool {
    character.is_ascii_whitespace() || character == BYTE_ORDER_MARK
}

/// Consumes `"name":` and the space after it.
fn read_name(text: &mut Text) -> anyhow::Result<String> {
    let name = parse(text, |json| first_value::<String>(json))?;
    if text.skip_while(is_space)? != Some(':') {
        bail!("line {}: invalid JSON: expected a colon", text.line());
    }
    text.consume(1);
    text.skip_while(is_space)?;
    Ok(name)
}

/// The value at the start of `json`, and its length.
fn first_value<'a, T: Deserialize<'a>>(json: &'a str) -> serde_json::Result<(T, usize)> {
    let mut values = serde_json::Deserializer::from_str(json).into_iter();
    // Without a value, the second parser reports the unexpected end.
    let value = values.next().unwrap_or_else(|| serde_json::from_str(json))?;
    Ok((value, values.byte_offset()))
}

/// Consumes one value. Repeats `parser` with more text while it stops at the end of the window.
fn parse<T>(
    text: &mut Text,
    mut parser: impl FnMut(&str) -> serde_json::Result<(T, usize)>,
) -> anyhow::Result<T> {
    loop {
        let result = parser(text.rest());
        let length = match &result {
            Ok((_, length)) => *length,
            Err(error) => error_offset(text.rest(), error),
        };
        if length == text.rest().len() && text.extend()? {
            // `parser` may take many times the memory of the text, so it waits for the end.
            while is_cut(text.rest()) && text.extend()? {}
            continue;
        }
        let (value, _) = result.map_err(|error| describe(&error, text))?;
        text.consume(length);
        return Ok(value);
    }
}

fn is_cut(json: &str) -> bool {
    first_value::<IgnoredAny>(json).is_err_and(|error| error_offset(json, &error) == json.len())
}

/// The number of bytes that the parser has seen.
fn error_offset(json: &str, error: &serde_json::Error) -> usize {
    if error.is_eof() {
        return json.len();
    }
    let earlier_lines = json.split_inclusive('\n').take(error.line().saturating_sub(1));
    json.len().min(earlier_lines.map(str::len).sum::<usize>() + error.column())
}

/// Replaces the position in the window with the line of the input.
fn describe(error: &serde_json::Error, text: &Text) -> anyhow::Error {
    let first = text.line();
    if error.is_eof() {
        return anyhow!("line {first}: the JSON object does not end: the input is incomplete");
    }
    let message = error.to_string();
    let reason = message.rsplit_once(" at line ").map_or(&*message, |(reason, _)| reason);
    match text.line_after(error_offset(text.rest(), error).saturating_sub(1)) {
        line if line == first => anyhow!("line {line}: invalid JSON: {reason}"),
        line => anyhow!("line {line}: invalid JSON in the object from line {first}: {reason}"),
    }
}
