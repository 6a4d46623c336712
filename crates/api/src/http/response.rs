//! Bodies of successful writes of one key.

use super::json::{write_bytes_field, write_number_field};
use flotilla_types::{Key, Version};
use std::fmt::NumBuffer;

/// `{"key":...,"version":...}`, with `key_b64` if the key is not UTF-8.
pub fn put_response(key: &Key, version: Version) -> Vec<u8> {
    let mut json = Vec::with_capacity(key.as_bytes().len() + 48);
    json.push(b'{');
    write_bytes_field(&mut json, "key", key.as_bytes());
    write_number_field(&mut json, "version", version.0);
    json.extend_from_slice(b"}\n");
    json
}

/// `{"value":...,"version":...,"value_text":"..."}`. JavaScript rounds numbers above 2^53.
pub fn increment_response(value: i64, version: Version) -> Vec<u8> {
    let mut json = Vec::with_capacity(96);
    let mut digits = NumBuffer::new();
    let digits = value.format_into(&mut digits).as_bytes();
    json.extend_from_slice(b"{\"value\":");
    json.extend_from_slice(digits);
    write_number_field(&mut json, "version", version.0);
    json.push(b',');
    write_bytes_field(&mut json, "value_text", digits);
    json.extend_from_slice(b"}\n");
    json
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn increment_response_has_number_and_exact_digits() {
        assert_eq!(
            increment_response(i64::MIN, Version(7)),
            b"{\"value\":-9223372036854775808,\"version\":7,\
              \"value_text\":\"-9223372036854775808\"}\n"
        );
    }

    #[test]
    fn key_that_is_not_utf8_is_base64() {
        let key = Key::new(&b"a\xff"[..]).expect("a key");
        assert_eq!(put_response(&key, Version(7)), b"{\"key_b64\":\"Yf8=\",\"version\":7}\n");
    }

    proptest! {
        #[test]
        fn put_response_is_json(text in ".{1,40}|[\u{0}-\u{7f}]{1,40}", version: u64) {
            let key = Key::new(text.clone()).expect("a key");
            let body = put_response(&key, Version(version));
            let json: serde_json::Value = serde_json::from_slice(&body).expect("valid JSON");
            prop_assert_eq!(json, serde_json::json!({"key": text, "version": version}));
        }
    }
}
