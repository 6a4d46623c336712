//! Keys and names in URL paths.
//!
//! A key may have any bytes, percent-encoded. All bytes except `%` also stand for themselves,
//! including `/` and `+`.

use crate::{ErrorCode, Problem};
use flotilla_types::{KEY_BYTES_MAX, Key, KeyError, Space};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// All bytes except `/` and the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~').remove(b'/').remove(b'.');

/// # Errors
/// If the encoding or the key is invalid.
pub fn decode_key(path: &str) -> Result<Key, Problem> {
    decode_key_in(Space::DEFAULT, path)
}

/// # Errors
/// If the encoding or the key is invalid.
pub fn decode_key_in(space: Space, path: &str) -> Result<Key, Problem> {
    // A huge path is refused without copying it.
    if path.len() > 3 * KEY_BYTES_MAX {
        return Err(too_long(path.len() / 3));
    }
    key_of(space, percent_decode(path.as_bytes(), false)?)
}

pub(super) fn key_of(space: Space, bytes: Vec<u8>) -> Result<Key, Problem> {
    Key::in_space(space, bytes).map_err(|error| match error {
        KeyError::Empty => Problem::new(ErrorCode::KeyEmpty, error.to_string()),
        KeyError::TooLong(length) => too_long(length),
    })
}

/// Decodes one segment of a path, such as the name of a node.
///
/// # Errors
/// If the encoding is invalid, or the text is not UTF-8.
pub fn decode_segment(segment: &str) -> Result<String, Problem> {
    String::from_utf8(percent_decode(segment.as_bytes(), false)?)
        .map_err(|_| Problem::new(ErrorCode::BadEncoding, "a name in the path is not UTF-8"))
}

/// Encodes the part of a path that names a key.
pub fn encode_key(key: &[u8]) -> String {
    let text = percent_encode(key, ENCODED).to_string();
    // URL libraries and curl may remove empty segments, `.` and `..` before they send the request.
    if text.split('/').any(|segment| matches!(segment, "" | "." | "..")) {
        text.replace('/', "%2F").replace('.', "%2E")
    } else {
        text
    }
}

/// Encodes a segment of a path, or a value in a query.
pub fn encode_segment(bytes: &[u8]) -> String {
    percent_encode(bytes, NON_ALPHANUMERIC).to_string()
}

/// In a query, `+` is a space.
pub(super) fn percent_decode(text: &[u8], plus_is_space: bool) -> Result<Vec<u8>, Problem> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(position) =
        rest.iter().position(|&byte| byte == b'%' || (plus_is_space && byte == b'+'))
    {
        bytes.extend_from_slice(&rest[..position]);
        if rest[position] == b'+' {
            bytes.push(b' ');
            rest = &rest[position + 1..];
            continue;
        }
        let digits = rest
            .get(position + 1..position + 3)
            .and_then(|digits| Some((hex(digits[0])?, hex(digits[1])?)));
        let Some((high, low)) = digits else {
            return Err(Problem::new(
                ErrorCode::BadEncoding,
                "invalid percent-encoding: expected two hexadecimal digits after %; write % as %25",
            ));
        };
        bytes.push(high << 4 | low);
        rest = &rest[position + 3..];
    }
    bytes.extend_from_slice(rest);
    Ok(bytes)
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).map(|value| value as u8)
}

fn too_long(length: usize) -> Problem {
    Problem::new(
        ErrorCode::KeyTooLong,
        format!("the key has {length} bytes or more: a key has 1 to {KEY_BYTES_MAX} bytes"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn decoded(path: &str) -> Result<Vec<u8>, ErrorCode> {
        decode_key(path).map(|key| key.as_bytes().to_vec()).map_err(|problem| problem.code)
    }

    #[test]
    fn path_can_have_any_bytes() {
        for (path, bytes) in [
            ("a", &b"a"[..]),
            ("a/b//c/", b"a/b//c/"),
            ("a%2Fb", b"a/b"),
            ("%00%fF", b"\0\xff"),
            ("a+b", b"a+b"),
            ("%25", b"%"),
            ("/", b"/"),
            ("..", b".."),
        ] {
            assert_eq!(decoded(path), Ok(bytes.to_vec()), "{path}");
        }
    }

    #[test]
    fn invalid_keys_are_refused() {
        for path in ["%", "%1", "%zz", "a%2", "%+1", "%-1", "a%"] {
            assert_eq!(decoded(path), Err(ErrorCode::BadEncoding), "{path}");
        }
        assert_eq!(decoded(""), Err(ErrorCode::KeyEmpty));
        assert!(
            decoded(&"k".repeat(KEY_BYTES_MAX)).is_ok()
                && decoded(&"%41".repeat(KEY_BYTES_MAX)).is_ok()
        );
        assert_eq!(decoded(&"k".repeat(KEY_BYTES_MAX + 1)), Err(ErrorCode::KeyTooLong));
        assert_eq!(decoded(&"%41".repeat(KEY_BYTES_MAX + 1)), Err(ErrorCode::KeyTooLong));
    }

    #[test]
    fn segments_that_libraries_resolve_are_encoded() {
        for (bytes, path) in [
            ("a/b.c", "a/b.c"),
            ("a/../b", "a%2F%2E%2E%2Fb"),
            (".", "%2E"),
            ("/a", "%2Fa"),
            ("a b?", "a%20b%3F"),
        ] {
            assert_eq!(encode_key(bytes.as_bytes()), path);
        }
    }

    proptest! {
        #[test]
        fn encoded_key_is_decoded(bytes in prop::collection::vec(any::<u8>(), 1..200)) {
            prop_assert_eq!(decoded(&encode_key(&bytes)), Ok(bytes));
        }

        #[test]
        fn never_panics(path in "[%0-9a-fG+/\u{e9}]{0,20}") {
            let _ = decode_key(&path);
            let _ = decode_segment(&path);
        }
    }
}
