//! Collections in requests: types, puts, and the parameters of a get. Their items stay JSON text
//! here, because `flotilla_commands::transfer` knows their forms.

use super::query::Query;
use super::scan::{LIMIT_MAX, given, parse_limit};
use crate::{ErrorCode, Problem};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_types::{Key, Tag, Ttl, ValueType, Version};

const CURSOR_FORMAT: u8 = 1;

/// Appends the fields that a collection has instead of `value`, from its head if that was read.
pub type WriteSummary = fn(&mut Vec<u8>, Tag, Option<&Bytes>);

/// A put of a batch that has `type` and `items`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionPut {
    pub key: Key,
    pub value_type: ValueType,
    pub items_json: String,
    /// Whether the key keeps its items and its deadline.
    pub is_append: bool,
    /// 0 means that the key must not exist.
    pub if_version: Option<u64>,
    pub ttl: Option<Ttl>,
}

/// The items that a get asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ItemParameters {
    pub limit: Option<u32>,
    pub cursor: Option<ItemCursor>,
    /// A stream begins with its groups, and not with its entries.
    pub skips_entries: bool,
    /// All stored rows instead of items.
    pub wants_rows: bool,
}

/// Encoded as u8 format, u64 version, the position, and a CRC-32C of the key and these bytes, in
/// URL-safe base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemCursor {
    pub version: Version,
    pub position: Vec<u8>,
}

/// # Errors
/// If no collection has this name in the reply of `TYPE`.
pub fn parse_collection_type(name: &str) -> Result<ValueType, &'static str> {
    let value_type = ValueType::from_name(name.as_bytes()).filter(|own| own.is_collection());
    value_type.ok_or("type must be hash, list, set, zset or stream")
}

impl ItemParameters {
    /// # Errors
    /// If the limit is invalid, or the cursor is damaged or belongs to another key.
    pub fn parse(query: &Query, key: &Key) -> Result<ItemParameters, Problem> {
        let decode = |text| {
            ItemCursor::decode(text, key).ok_or_else(|| {
                let detail = "invalid cursor: expected the cursor of this key's previous page";
                Problem::new(ErrorCode::BadParameter, detail)
            })
        };
        Ok(ItemParameters {
            limit: query.value("limit").map(|value| parse_limit(value, LIMIT_MAX)).transpose()?,
            cursor: given(query, "cursor").map(decode).transpose()?,
            skips_entries: query.switch("groups")?.unwrap_or(false),
            wants_rows: query.switch("rows")?.unwrap_or(false),
        })
    }
}

impl ItemCursor {
    pub fn encode(&self, key: &Key) -> String {
        let mut bytes =
            [&[CURSOR_FORMAT][..], &self.version.0.to_le_bytes(), &self.position].concat();
        bytes.extend(checksum(key, &bytes));
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    fn decode(text: &[u8], key: &Key) -> Option<ItemCursor> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let (body, sum) = bytes.split_last_chunk()?;
        if *sum != checksum(key, body) {
            return None;
        }
        let (version, position) = body.strip_prefix(&[CURSOR_FORMAT])?.split_first_chunk()?;
        let version = Version(u64::from_le_bytes(*version));
        Some(ItemCursor { version, position: position.to_vec() })
    }
}

fn checksum(key: &Key, body: &[u8]) -> [u8; 4] {
    let parts = [&[key.space().number()], key.as_bytes(), body];
    parts.into_iter().fold(0, crc32c::crc32c_append).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_keeps_its_bytes_and_belongs_to_one_key() {
        let text = "AccGAAAAAAAAAQIAAAAAAAAABJ-fBA";
        let cursor =
            ItemCursor { version: Version(1735), position: vec![1, 2, 0, 0, 0, 0, 0, 0, 0] };
        let key = Key::new("q").expect("a key");
        assert_eq!(cursor.encode(&key), text);
        assert_eq!(ItemCursor::decode(text.as_bytes(), &key), Some(cursor));
        assert_eq!(ItemCursor::decode(text.as_bytes(), &Key::new("r").expect("a key")), None);
    }
}
