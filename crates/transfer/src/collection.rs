//! Reads a collection over HTTP, page by page.

use anyhow::Context;
use flotilla_api::http::{
    Item, encode_key, encode_segment, parse_collection_type, write_document_item, write_item,
};
use flotilla_api::{EXPIRES_HEADER, TYPE_HEADER};
use flotilla_client::{Client, Method, Request, Response, Retry};
use flotilla_types::{Key, Timestamp, ValueType, Version};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::time::Duration;

/// The body of the response to a get.
#[derive(Deserialize)]
pub struct Page<'a> {
    pub length: u64,
    #[serde(borrow)]
    pub items: Vec<&'a RawValue>,
    pub cursor: Option<String>,
}

/// Sends gets of one key, and repeats them after temporary failures.
pub struct KeyReader<'a> {
    pub client: &'a Client,
    pub key: &'a Key,
    /// Items per page.
    pub limit: Option<u32>,
    pub retry_for: Duration,
}

/// `None` unless the response has a collection.
pub fn collection_type_of(response: &Response) -> Option<ValueType> {
    parse_collection_type(response.header(TYPE_HEADER)?).ok()
}

/// Appends the line of a string or a document, whose value is the body of the response.
pub fn write_whole(out: &mut Vec<u8>, item: Item<'_>, response: &Response) {
    let item = Item { value: Some(&response.body), ..item };
    if response.header(TYPE_HEADER) == Some(ValueType::Json.name()) {
        write_document_item(out, &item);
    } else {
        write_item(out, &item);
    }
}

impl Page<'_> {
    /// # Errors
    /// If the response has no collection.
    pub fn of(response: &Response) -> anyhow::Result<Page<'_>> {
        serde_json::from_slice(&response.body).context("invalid response")
    }
}

impl KeyReader<'_> {
    /// The first cursor is empty. The status is 200, 404, or 412 if the key has changed.
    ///
    /// # Errors
    /// If the cluster refuses the request, or does not respond for too long.
    pub async fn get(&self, cursor: &str) -> anyhow::Result<Response> {
        let key = encode_key(self.key.as_bytes());
        let mut path = format!("/v1/kv/{key}?cursor={}", encode_segment(cursor.as_bytes()));
        if let Some(limit) = self.limit {
            path += &format!("&limit={limit}");
        }
        let request = Request::new(Method::GET, path).in_database(self.key.space());
        let response = Retry::new(self.retry_for).send(self.client, &request).await?;
        if matches!(response.status, 404 | 412) {
            return Ok(response);
        }
        Ok(response.into_success()?)
    }
}

/// The version and the deadline in the response to a get.
///
/// # Errors
/// If it has no version.
pub fn item_of<'a>(key: &'a Key, response: &Response) -> anyhow::Result<Item<'a>> {
    let version = Version(response.version().context("the response has no version")?);
    let expires_at = response.header(EXPIRES_HEADER).and_then(|ms| ms.parse().ok()).map(Timestamp);
    Ok(Item { key, version, value: None, expires_at })
}
