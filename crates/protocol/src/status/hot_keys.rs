//! The hottest keys of a hot slot. They are the only data of users in the status.

use crate::report::HotKey;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_types::ShardId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of [`super::HotSlot::hottest_keys`] in JSON.
const FIELD: &str = "hottest_keys";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKeyStatus {
    #[serde(flatten)]
    name: Name,
    pub db: u8,
    /// Whether the name is only the beginning of the key.
    pub truncated: bool,
    /// Its share of the slot's load.
    pub percent: u8,
}

/// The response to `GET /v1/cluster/hot-keys`.
#[derive(Debug, Serialize, Deserialize)]
pub struct HotKeyList {
    pub keys: Vec<ListedHotKey>,
    /// Whether all members have answered.
    pub complete: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ListedHotKey {
    /// Its share is that of the shard's load.
    #[serde(flatten)]
    pub key: HotKeyStatus,
    pub shard: ShardId,
    pub load: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Name {
    #[serde(rename = "key")]
    Text(String),
    #[serde(rename = "key_b64")]
    Base64(String),
}

impl HotKeyStatus {
    pub fn of(key: &HotKey) -> HotKeyStatus {
        let name = match str::from_utf8(&key.name) {
            Ok(text) => Name::Text(text.to_owned()),
            // The cut is inside of a character.
            Err(error) if key.is_truncated && error.error_len().is_none() => {
                Name::Text(String::from_utf8_lossy(&key.name[..error.valid_up_to()]).into_owned())
            }
            Err(_) => Name::Base64(BASE64_STANDARD.encode(&key.name)),
        };
        HotKeyStatus { name, db: key.database, truncated: key.is_truncated, percent: key.percent }
    }

    /// Empty if the node sent invalid Base64.
    pub fn name(&self) -> Vec<u8> {
        match &self.name {
            Name::Text(text) => text.as_bytes().to_vec(),
            Name::Base64(encoded) => BASE64_STANDARD.decode(encoded).unwrap_or_default(),
        }
    }
}

/// The status for a user who is not an administrator.
///
/// # Errors
/// If it may name keys, and is not JSON.
pub fn without_hot_keys(json: Bytes) -> serde_json::Result<Bytes> {
    // The status of a large cluster takes long to parse.
    if str::from_utf8(&json).is_ok_and(|text| !text.contains(FIELD)) {
        return Ok(json);
    }
    let mut status: Value = serde_json::from_slice(&json)?;
    let slots = status.get_mut("hot_slots").and_then(Value::as_array_mut);
    for slot in slots.into_iter().flatten().filter_map(Value::as_object_mut) {
        slot.remove(FIELD);
    }
    serde_json::to_vec(&status).map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::HotSlot;
    use serde_json::json;

    fn truncated(name: &[u8]) -> HotKeyStatus {
        HotKeyStatus::of(&HotKey { database: 0, name: name.into(), is_truncated: true, percent: 7 })
    }

    #[test]
    fn hot_key_is_text_unless_it_is_binary() {
        assert_eq!(json!(truncated(&"aéé".as_bytes()[..4]))["key"], "aé");
        assert_eq!(json!(truncated(b"a\xff"))["key_b64"], "Yf8=");
        assert_eq!(truncated(b"a\xff").name(), b"a\xff");
    }

    #[test]
    fn only_hot_keys_are_removed() {
        let status = |hottest_keys| {
            let slot = HotSlot {
                slot: 1,
                shard: ShardId(2),
                by: "load".into(),
                percent: 90,
                hottest_keys,
            };
            Bytes::from(json!({"hot_slots": [slot, slot], "seen_by": "n1"}).to_string())
        };
        let shown = without_hot_keys(status(vec![truncated(b"secret")])).expect("JSON");
        assert_eq!(shown, status(Vec::new()));
    }
}
