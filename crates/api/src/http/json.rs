//! Strings and bytes in JSON. Bytes that are not UTF-8 are base64 in a field whose name ends with
//! `_b64`.
//!
//! Responses are written without a serializer, which saves copies on the hot path.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use std::borrow::Cow;
use std::fmt::NumBuffer;

const SHORT_BYTES_MAX: usize = 1 << 10;
/// JSON allows these in strings, but clients such as Python's `iter_lines` take them for line ends.
const LINE_BREAKS: [(&str, &str); 3] =
    [("\u{85}", r"\u0085"), ("\u{2028}", r"\u2028"), ("\u{2029}", r"\u2029")];

/// A string that is borrowed if it has no escapes. Inside an `Option`, serde borrows only through a
/// newtype.
#[derive(Deserialize)]
pub struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// The bytes of the fields `name` and `name_b64`. `None` if both are missing.
///
/// # Errors
/// If both are present, or the second is not valid base64.
pub fn bytes_from_field(
    name: &str,
    text: Option<Text<'_>>,
    base64: Option<Text<'_>>,
) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(Some(text.0.into_owned().into_bytes())),
        (None, Some(base64)) => match BASE64_STANDARD.decode(&*base64.0) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(_) => Err(format!(
                "{name}_b64 is not standard base64 (RFC 4648, section 4, with padding)"
            )),
        },
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(format!("give {name} or {name}_b64, not both")),
    }
}

/// Appends `"name":"..."`, or `"name_b64":"..."` if the bytes are not UTF-8.
pub fn write_bytes_field(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    write_field(out, name, bytes, std::str::from_utf8(bytes).ok());
}

/// Like [`write_bytes_field`], but also uses base64 for a long text that its escapes would make
/// much longer, such as a bitmap. So a value of any allowed size fits into a batch.
pub fn write_compact_field(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    let is_compact = bytes.len() <= SHORT_BYTES_MAX || escaped_length(bytes) <= bytes.len() * 3 / 2;
    let text = if is_compact { std::str::from_utf8(bytes).ok() } else { None };
    write_field(out, name, bytes, text);
}

fn write_field(out: &mut Vec<u8>, name: &str, bytes: &[u8], text: Option<&str>) {
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    match text {
        Some(text) => {
            out.extend_from_slice(b"\":");
            write_json_string(out, text);
        }
        None => {
            out.extend_from_slice(b"_b64\":\"");
            out.extend_from_slice(BASE64_STANDARD.encode(bytes).as_bytes());
            out.push(b'"');
        }
    }
}

/// Appends `,"name":number`.
pub(super) fn write_number_field(out: &mut Vec<u8>, name: &str, number: u64) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
    out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Appends a string with its quotes (RFC 8259, section 7).
pub fn write_json_string(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    write_escaped(out, text.as_bytes());
    out.push(b'"');
}

/// The number of bytes that [`write_escaped`] appends.
pub(super) fn escaped_length(text: &[u8]) -> usize {
    let length = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..0x20 => 6,
        _ => 1,
    };
    let added: usize = line_breaks(text).map(|(_, raw, escaped)| escaped.len() - raw.len()).sum();
    text.iter().map(length).sum::<usize>() + added
}

/// The position of each of the [`LINE_BREAKS`] in a text, with its entry.
fn line_breaks(text: &[u8]) -> impl Iterator<Item = (usize, &'static str, &'static str)> {
    memchr::memchr2_iter(0xc2, 0xe2, text).filter_map(move |at| {
        let mut entries = LINE_BREAKS.into_iter();
        let (raw, escaped) = entries.find(|(raw, _)| text[at..].starts_with(raw.as_bytes()))?;
        Some((at, raw, escaped))
    })
}

/// Appends whole UTF-8 characters of a string.
pub(super) fn write_escaped(out: &mut Vec<u8>, text: &[u8]) {
    let mut written = 0;
    for (at, raw, escaped) in line_breaks(text) {
        escape_ascii(out, &text[written..at]);
        out.extend_from_slice(escaped.as_bytes());
        written = at + raw.len();
    }
    escape_ascii(out, &text[written..]);
}

fn escape_ascii(out: &mut Vec<u8>, mut rest: &[u8]) {
    while let Some(position) =
        rest.iter().position(|&byte| byte < 0x20 || byte == b'"' || byte == b'\\')
    {
        out.extend_from_slice(&rest[..position]);
        match rest[position] {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            control => {
                const DIGITS: &[u8; 16] = b"0123456789abcdef";
                out.extend_from_slice(b"\\u00");
                out.push(DIGITS[usize::from(control >> 4)]);
                out.push(DIGITS[usize::from(control & 15)]);
            }
        }
        rest = &rest[position + 1..];
    }
    out.extend_from_slice(rest);
}
