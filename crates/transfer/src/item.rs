//! Keys and values as JSON lines, the format of `scan --json` and `export`.

use anyhow::{Context, anyhow};
use flotilla_api::http::{Text, bytes_from_field};
use flotilla_client::is_temporary;
use flotilla_types::ValueType;
use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The original line without its end.
    pub line: Vec<u8>,
    pub key: Vec<u8>,
    /// `None` if the scan omits values, or the key is a collection.
    pub value: Option<Vec<u8>>,
    /// In milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
    pub collection: Option<Summary>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    pub type_name: String,
    /// `None` if the scan omits values.
    pub length: Option<u64>,
    /// Whether the line contains the items.
    pub has_items: bool,
}

/// An error of the cluster that a retry does not solve.
#[derive(Debug, thiserror::Error)]
#[error("{detail}")]
pub struct PermanentError {
    pub code: String,
    pub detail: String,
}

#[derive(Deserialize)]
struct Line<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value_b64: Option<Text<'a>>,
    expires_at_ms: Option<u64>,
    r#type: Option<String>,
    length: Option<u64>,
    items: Option<IgnoredAny>,
    error: Option<serde_json::Value>,
}

impl Item {
    /// Parses a line of a response. Newer servers may add fields.
    ///
    /// # Errors
    /// If the line has no valid key and value, or is an error of the cluster. [`PermanentError`] if
    /// a retry does not help.
    pub fn parse(line: Vec<u8>) -> anyhow::Result<Item> {
        let parsed: Line<'_> =
            serde_json::from_slice(&line).context("not a JSON object with a key")?;
        if let Some(error) = parsed.error {
            let detail = error["detail"].as_str().unwrap_or("the server gave no reason").to_owned();
            let status = error["status"].as_u64().and_then(|status| u16::try_from(status).ok());
            return Err(if status.is_some_and(is_temporary) {
                anyhow!(detail)
            } else {
                let code = error["code"].as_str().unwrap_or_default().to_owned();
                PermanentError { code, detail }.into()
            });
        }
        let key = bytes_from_field("key", parsed.key, parsed.key_b64)
            .map_err(anyhow::Error::msg)?
            .context("missing key")?;
        let value = bytes_from_field("value", parsed.value, parsed.value_b64)
            .map_err(anyhow::Error::msg)?;
        let expires_at_ms = parsed.expires_at_ms;
        let collection = parsed.r#type.filter(|name| name != ValueType::Json.name());
        let collection = collection.map(|type_name| Summary {
            type_name,
            length: parsed.length,
            has_items: parsed.items.is_some(),
        });
        Ok(Item { line, key, value, expires_at_ms, collection })
    }
}
