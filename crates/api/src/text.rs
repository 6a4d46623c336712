//! Decodes text that a user supplies: a file, standard input or the body of a request.
//!
//! Only the user or a byte order mark names an encoding other than UTF-8. A wrong guess would
//! change the data.

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use std::borrow::Cow;

pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// It has none of the content, and follows the name of the input: `cannot read FILE: MESSAGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} {fault}: save the text as UTF-8")]
pub struct TextError {
    pub line: u64,
    pub fault: Fault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("is not {encoding}")]
    Malformed { encoding: &'static str },
    /// Such input can be valid UTF-8, and the mark of UTF-32LE starts with that of UTF-16LE.
    #[error("has a NUL character, as in binary data, UTF-32, or UTF-16 without a byte order mark")]
    Nul,
}

/// Reads UTF-8, or UTF-16 with a byte order mark, and removes the mark. UTF-8 is not copied.
///
/// # Errors
/// If the input is binary or has another encoding.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    if let Ok(text) = str::from_utf8(bytes)
        && memchr::memchr(0, bytes).is_none()
    {
        return Ok(Cow::Borrowed(text.trim_start_matches(BYTE_ORDER_MARK)));
    }
    match decode_chunk(&mut UTF_8.new_decoder(), bytes, true) {
        (text, None) => Ok(Cow::Owned(text)),
        (text, Some(fault)) => {
            Err(TextError { line: 1 + text.matches('\n').count() as u64, fault })
        }
    }
}

/// The text up to the first fault, and that fault.
pub fn decode_chunk(decoder: &mut Decoder, bytes: &[u8], is_last: bool) -> (String, Option<Fault>) {
    // The decoder touches all spare capacity, so it does not append to a buffer of the caller.
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.expect("the input is much smaller than memory"));
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
    if let Some(nul) = memchr::memchr(0, text.as_bytes()) {
        text.truncate(nul);
        return (text, Some(Fault::Nul));
    }
    match result {
        DecoderResult::InputEmpty => (text, None),
        _ => (text, Some(Fault::Malformed { encoding: decoder.encoding().name() })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// UTF-16 and UTF-32, each in both byte orders.
    fn wide_encodings(text: &str) -> [Vec<u8>; 4] {
        [
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ]
    }

    #[test]
    fn utf8_and_marked_utf16_are_read() {
        let expected = "{Zürich 東京 🚢}\r\n";
        let marked = format!("\u{feff}{expected}");
        let [little, big, ..] = wide_encodings(&marked);
        for bytes in [expected.into(), marked.into(), little, big] {
            assert_eq!(decode(&bytes).as_deref(), Ok(expected), "{bytes:?}");
        }
    }

    #[test]
    fn utf32_and_unmarked_utf16_are_refused() {
        let [_, _, little, big] = wide_encodings("\u{feff}a\nb");
        for bytes in wide_encodings("a\nb").into_iter().chain([little, big]) {
            assert_eq!(decode(&bytes), Err(TextError { line: 1, fault: Fault::Nul }), "{bytes:?}");
        }
    }

    #[test]
    fn invalid_text_is_refused_with_its_line() {
        for (bytes, expected) in [
            (&b"a\nZ\xfcrich"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0\n\0\x00\xd8a\0", "line 2 is not UTF-16"),
            (b"\xff\xfea\0b", "line 1 is not UTF-16"),
            (b"a\n\nb\0\n\xfc", "line 3 has a NUL"),
        ] {
            let error = decode(bytes).expect_err("not text").to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
