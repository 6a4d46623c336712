//! The fields of a record, which are the same in JSON and in tables.

use crate::InputOptions;
use crate::part::Part;
use anyhow::{Context, anyhow, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_api::http::check_expires_at_ms;
use flotilla_api::http::parse_exact_integer;
use flotilla_types::{KEY_BYTES_MAX, Space};

/// A message shows this many characters of a name or a number.
const EXCERPT_CHARS_MAX: usize = 40;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The line in which it starts, from 1.
    pub line: u64,
    pub space: Space,
    pub key: Vec<u8>,
    /// With a part, `value` is a JSON list of items.
    pub part: Option<Part>,
    /// If so, `key` names a library of functions, and `value` is its code.
    pub is_library: bool,
    /// If so, `key` names an index, and `value` is its line.
    pub is_index: bool,
    /// If so, `value` is the text of a JSON document.
    pub is_document: bool,
    pub value: Vec<u8>,
    /// In milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
    /// In place of `expires_at_ms`. It counts from the start of the import, so 0 skips the key.
    pub ttl_ms: Option<u64>,
}

/// The meaning of a field or a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Key,
    KeyBase64,
    Value,
    ValueBase64,
    ExpiresAt,
    Ignored,
}

const FIELDS: [(&str, Field); 6] = [
    ("key", Field::Key),
    ("value", Field::Value),
    // The cluster assigns new versions.
    ("version", Field::Ignored),
    ("expires_at_ms", Field::ExpiresAt),
    ("key_b64", Field::KeyBase64),
    ("value_b64", Field::ValueBase64),
];

impl Field {
    /// `None` if the name is unknown.
    pub(super) fn named(name: &str, options: &InputOptions) -> Option<Field> {
        let is_named = |other: &String| is_same_name(name, other);
        let usual = FIELDS.iter().find(|(usual, _)| name == *usual);
        let usual = usual.or_else(|| FIELDS.iter().find(|(usual, _)| is_same_name(name, usual)));
        let usual = usual.map(|(_, field)| *field);
        if options.key_field.iter().any(is_named) {
            return usual.filter(|field| field.is_key()).or(Some(Field::Key));
        }
        if options.value_field.iter().any(is_named) {
            return usual.filter(|field| field.is_value()).or(Some(Field::Value));
        }
        if options.ignore_field.iter().any(is_named) {
            return Some(Field::Ignored);
        }
        match usual? {
            field if field.is_key() && options.key_field.is_some() => None,
            field if field.is_value() && options.value_field.is_some() => None,
            field => Some(field),
        }
    }

    pub(super) fn is_key(self) -> bool {
        matches!(self, Field::Key | Field::KeyBase64)
    }

    pub(super) fn is_value(self) -> bool {
        matches!(self, Field::Value | Field::ValueBase64)
    }
}

/// `Expires At (ms)` and `expiresAtMs` are the same name as `expires_at_ms`.
pub fn is_same_name(one: &str, other: &str) -> bool {
    letters(one).eq(letters(other))
}

/// The characters that distinguish a name, in lowercase.
pub(super) fn letters(name: &str) -> impl Iterator<Item = char> {
    let is_filler = |c: char| c.is_whitespace() || "_-()\u{feff}".contains(c);
    name.chars().filter(move |c| !is_filler(*c)).flat_map(char::to_lowercase)
}

/// The start of a text from the input, for a message.
pub(super) fn excerpt(text: &str) -> String {
    // Before the cut, after which a secret may not be recognizable.
    let text = flotilla_api::secret::hide(text);
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into_owned(),
    }
}

/// Collects the fields of one record.
#[derive(Default)]
pub(super) struct Draft {
    pub(super) space: Space,
    pub(super) part: Option<Part>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    expires_at_ms: Option<u64>,
}

impl Draft {
    /// `name` is the name of the field in the input.
    pub(super) fn set(&mut self, field: Field, name: &str, text: String) -> anyhow::Result<()> {
        let decode = |text: &str| {
            let bytes = BASE64_STANDARD.decode(text.trim());
            bytes.map_err(|_| anyhow!("`{name}` is not standard base64 with padding"))
        };
        let was_set = match field {
            Field::Key => self.key.replace(text.into_bytes()).is_some(),
            Field::KeyBase64 => self.key.replace(decode(&text)?).is_some(),
            Field::Value => self.value.replace(text.into_bytes()).is_some(),
            Field::ValueBase64 => self.value.replace(decode(&text)?).is_some(),
            Field::ExpiresAt => self.expires_at_ms.replace(parse_expiry(text.trim())?).is_some(),
            Field::Ignored => false,
        };
        if was_set {
            bail!("`{name}` repeats an earlier field of the record: keep one of them");
        }
        Ok(())
    }

    pub(super) fn finish(self, line: u64) -> anyhow::Result<Record> {
        let key = self.key.context("missing key: add one, or delete the record")?;
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            bail!("invalid key of {} bytes: expected 1 to {KEY_BYTES_MAX} bytes", key.len());
        }
        let value = self.value.context("missing value: write \"\" for an empty one")?;
        Ok(Record {
            line,
            space: self.space,
            key,
            part: self.part,
            is_library: false,
            is_index: false,
            is_document: false,
            value,
            expires_at_ms: self.expires_at_ms,
            ttl_ms: None,
        })
    }
}

fn parse_expiry(text: &str) -> anyhow::Result<u64> {
    let Some(expiry) = parse_exact_integer(text) else {
        let is_rounded = text.contains(['e', 'E']) && text.replace(',', ".").parse::<f64>().is_ok();
        let next_step = match is_rounded {
            true => "an exponent hides digits, so format the column as a plain number",
            false => "expected milliseconds since 1970 as plain digits, such as 4102444800000",
        };
        bail!("invalid expires_at_ms `{}`: {next_step}", excerpt(text));
    };
    check_expires_at_ms(expiry).map_err(anyhow::Error::msg)?;
    Ok(expiry)
}
