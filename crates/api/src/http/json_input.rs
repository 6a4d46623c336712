//! Parses JSON that users write. Errors name the field, and no Rust type.

use crate::{ErrorCode, Problem};
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, MapAccess, Visitor};
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

/// The name of an unknown field may be as long as the body.
const QUOTED_CHARS_MAX: usize = 300;

/// A struct that must be a JSON object. serde alone also accepts a list of its fields.
pub struct Object<T>(pub T);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonError {
    /// Such as `ops[2].put.ttl_ms`. Empty if the error concerns no field.
    pub path: String,
    pub reason: String,
    pub line: usize,
    pub column: usize,
}

/// The body of a request as text.
pub struct JsonBody<'a> {
    /// What errors call it, such as "batch".
    name: &'static str,
    text: Cow<'a, str>,
}

impl<'a> JsonBody<'a> {
    /// # Errors
    /// If the bytes are not Unicode text.
    pub fn decode(name: &'static str, bytes: &'a [u8]) -> Result<JsonBody<'a>, Problem> {
        let text = crate::text::decode(bytes).map_err(|error| invalid(name, error))?;
        Ok(JsonBody { name, text })
    }

    /// # Errors
    /// If the text is not an object with the fields of `T`.
    pub fn parse<'de, T: Deserialize<'de>>(&'de self) -> Result<T, Problem> {
        parse_json(&self.text).map_err(|error| invalid(self.name, error))
    }
}

fn invalid(name: &str, error: impl fmt::Display) -> Problem {
    Problem::new(ErrorCode::BadBody, format!("invalid {name}: {error}"))
}

/// # Errors
/// If the text is not an object with the fields of `T`.
pub fn parse_json<'de, T: Deserialize<'de>>(text: &'de str) -> Result<T, JsonError> {
    let error = match serde_json::from_str(text) {
        Ok(Object(parsed)) => return Ok(parsed),
        Err(error) => error,
    };
    // Tracking the path allocates for each field, so only a second pass does it.
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let tracked = serde_path_to_error::deserialize::<_, Object<T>>(&mut deserializer);
    let path = tracked.err().map_or_default(|error| error.path().to_string());
    Err(JsonError {
        path: shorten(path.trim_end_matches(['.', '?'])),
        reason: shorten(&reason_of(&error)),
        line: error.line(),
        column: error.column(),
    })
}

fn reason_of(error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "the JSON is empty or incomplete".to_owned();
    }
    let message = error.to_string();
    let message = message.rsplit_once(" at line ").map_or(&*message, |(start, _)| start);
    let mismatch = message.strip_prefix("invalid type: ");
    let mismatch = mismatch.or_else(|| message.strip_prefix("invalid value: "));
    let mismatch = mismatch.or_else(|| message.strip_prefix("invalid "));
    match mismatch.and_then(|mismatch| mismatch.rsplit_once(", expected ")) {
        Some((found, expected)) => {
            format!("expected {}, found {}", describe_expected(expected), describe_found(found))
        }
        None => message.to_owned(),
    }
}

fn describe_expected(expected: &str) -> &str {
    match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 2^32 - 1",
        "u64" => "a whole number from 0 to 2^64 - 1",
        "usize" => "a whole number from 0",
        "f64" => "a number",
        "i64" => "a whole number",
        "a boolean" => "true or false",
        "a sequence" => "a list",
        "a tuple of size 2" => "a list of two items",
        _ if expected == "a map" || expected.starts_with("struct ") => "an object",
        _ => expected,
    }
}

/// Strings are not repeated, because they may be secret.
fn describe_found(found: &str) -> &str {
    match found {
        "sequence" => "a list",
        "map" => "an object",
        _ if found.starts_with("string ") => "a string",
        _ => found.split('`').nth(1).unwrap_or(found),
    }
}

fn shorten(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        write!(f, "{} (line {}, column {})", self.reason, self.line, self.column.max(1))
    }
}

impl std::error::Error for JsonError {}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Object<T>, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = Object<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Object<T>, A::Error> {
        T::deserialize(MapAccessDeserializer::new(fields)).map(Object)
    }
}
