//! Paths, queries, headers and JSON of the HTTP API.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_api::http::{
    BatchOp, Content, DELETE_RANGE_PARAMETERS, Item, ItemParameters, LIMIT_MAX, PutOp, Query,
    SCAN_PARAMETERS, ScanParameters, SharedItem, accepts_ndjson, decode_key, decode_segment,
    encode_key, increment_response, parse_batch, parse_if_match, parse_if_none_match, parse_range,
    parse_transaction, put_response, scan_response, write_etag, write_item,
};
use flotilla_api::{ErrorCode, Problem};
use flotilla_commands::transfer::{Cursor, parse_items, write_items};
use flotilla_types::{Change, Key, Mutation, RequestId, Space, Tag, Timestamp, Version};

fn text(input: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(input)
}

fn seeds(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

pub(super) fn key_path(input: &[u8]) {
    let _ = decode_segment(&text(input));
    if let Ok(key) = decode_key(&text(input)) {
        assert_eq!(decode_key(&encode_key(key.as_bytes())), Ok(key));
    }
    if let Ok(key) = Key::new(input.to_vec()) {
        assert_eq!(decode_key(&encode_key(key.as_bytes())), Ok(key));
    }
    assert_eq!(RequestId::of(input), RequestId::of(input));
}

pub(super) fn key_path_seeds() -> Vec<Vec<u8>> {
    seeds(&["greeting", "a/b//c/", "%00%fF%25", "a/../b", "{tag}x"])
}

pub(super) fn query(input: &[u8]) {
    let text = text(input);
    for allowed in
        [&["timeout", "consistency", "ttl", "by"][..], SCAN_PARAMETERS, DELETE_RANGE_PARAMETERS]
    {
        let Ok(query) = Query::parse(Some(&text), allowed) else { continue };
        let _ =
            (query.timeout(), query.ttl(), query.by(), query.consistency(), parse_range(&query));
        let _ = ScanParameters::parse(&query, LIMIT_MAX);
    }
    accepts_ndjson(input.split(|&byte| byte == b'\n'));
}

pub(super) fn query_seeds() -> Vec<Vec<u8>> {
    seeds(&[
        "timeout=5s&consistency=stale",
        "ttl=30s&by=-9223372036854775808",
        "prefix=user%2F&start=a&end=b&limit=10&reverse=true&keys_only=1",
        "text/html, application/x-ndjson;q=0.5",
    ])
}

pub(super) fn batch(input: &[u8]) {
    const VALUE_BYTES_MAX: usize = 64 << 10;
    let _ = parse_transaction(input, Space::DEFAULT, VALUE_BYTES_MAX);
    let Ok(ops) = parse_batch(input, Space::DEFAULT, VALUE_BYTES_MAX) else { return };
    for op in &ops {
        let BatchOp::PutCollection(put) = op else { continue };
        let Ok(items) = parse_items(put.value_type, &put.items_json) else { continue };
        let mut json = b"[".to_vec();
        write_items(&mut json, &items);
        json.push(b']');
        assert_eq!(parse_items(put.value_type, &text(&json)), Ok(items));
    }
    let is_plain_put = |op: &BatchOp| {
        let BatchOp::Write(write) = op else { return false };
        write.condition.is_always() && matches!(write.change, Change::Put { ttl: None, .. })
    };
    let puts: Vec<BatchOp> = ops.into_iter().filter(is_plain_put).collect();
    let mut json = b"{\"ops\":[".to_vec();
    for (number, op) in puts.iter().enumerate() {
        let BatchOp::Write(Mutation { key, change: Change::Put { value, .. }, .. }) = op else {
            continue;
        };
        json.extend_from_slice(if number == 0 { b"" } else { b"," });
        PutOp {
            key: key.as_bytes(),
            content: Content::String(value),
            if_version: None,
            expires_at_ms: None,
        }
        .write(&mut json);
    }
    json.extend_from_slice(b"]}");
    assert_eq!(parse_batch(&json, Space::DEFAULT, VALUE_BYTES_MAX), Ok(puts));
}

pub(super) fn batch_seeds() -> Vec<Vec<u8>> {
    seeds(&[
        r#"{"ops":[]}"#,
        r#"{"ops":[{"put":{"key":"a","type":"zset","items":[{"member":"m","score":1.5}]}}]}"#,
        r#"{"ops":[{"put":{"key":"a","type":"stream","append":true,"if_version":1,"items":[
            {"id":"1-1","fields":[{"field":"f","value_b64":"/w=="}]},{"group":"g","last_id":"0-0"},
            {"group":"g","consumer":"c","id":"1-1","delivered_at_ms":5,"deliveries":1}]}}]}"#,
        r#"{"if":[{"key":"a","version":1}],"then":[{"delete":{"key":"a"}}],
            "else":[{"get":{"key":"a"}}]}"#,
        r#"{"ops":[{"put":{"key":"a","value":"1"}},{"get":{"key":"a"}},
            {"delete":{"key":"b","if_version":0}}]}"#,
        r#"{"ops":[{"put":{"key_b64":"/w==","value_b64":"AAE=","ttl_ms":30000,"if_version":42}}]}"#,
    ])
}

pub(super) fn cursor(input: &[u8]) {
    let key = Key::new("key").expect("a key");
    if let Some(cursor) = Cursor::decode(input) {
        cursor.command(&key.to_bytes(), 2);
    }
    let query = format!("cursor={}", text(input));
    let Ok(query) = Query::parse(Some(&query), SCAN_PARAMETERS) else { return };
    let _ = ItemParameters::parse(&query, &key);
    let Ok(parameters) = ScanParameters::parse(&query, LIMIT_MAX) else { return };
    let again = format!("cursor={}", parameters.cursor(parameters.range.clone()));
    let again = Query::parse(Some(&again), SCAN_PARAMETERS)
        .and_then(|query| ScanParameters::parse(&query, LIMIT_MAX));
    assert_eq!(again, Ok(parameters));
}

pub(super) fn cursor_seeds() -> Vec<Vec<u8>> {
    let texts = ["prefix=user/", "start=a&end=b&reverse=true", ""];
    let cursor = |text: &&str| {
        let query = Query::parse(Some(text), SCAN_PARAMETERS).expect("a query");
        let parameters = ScanParameters::parse(&query, LIMIT_MAX).expect("a scan");
        parameters.cursor(parameters.range.behind(b"user/7")).into_bytes()
    };
    texts.iter().map(cursor).collect()
}

pub(super) fn etag(input: &[u8]) {
    let fields = || input.split(|&byte| byte == b'\n');
    let _ = (parse_if_match(fields()), parse_if_none_match(fields()));
    let Some(number) = input.first_chunk::<8>() else { return };
    let mut tag = Vec::new();
    write_etag(&mut tag, Version(u64::from_le_bytes(*number)));
    let read = parse_if_match([tag.as_slice()].into_iter());
    assert!(read.is_ok_and(|read| read.is_some()));
}

pub(super) fn etag_seeds() -> Vec<Vec<u8>> {
    seeds(&["*", "\"42\"", "W/\"7\", \"8\"\n,,\"9\",", "\"abc\",\"007\""])
}

/// Responses are valid JSON for all keys, values and error details.
pub(super) fn json_answers(input: &[u8]) {
    let is_json = |bytes: Vec<u8>| {
        serde_json::from_slice::<serde_json::Value>(&bytes).expect("an answer is JSON")
    };
    let problem = Problem::new(ErrorCode::Internal, text(input));
    assert_eq!(is_json(problem.to_json())["detail"], *text(input));
    let (head, tail) = input.split_at(input.len() / 2);
    let Ok(key) = Key::new(head.to_vec()) else { return };
    let version = Version(input.len() as u64);
    is_json(put_response(&key, version));
    is_json(increment_response(i64::from(tail.len() as u32), version));
    let item = Item { key: &key, version, value: Some(tail), expires_at: Some(Timestamp(7)) };
    let value = Bytes::copy_from_slice(tail);
    let shared = SharedItem {
        key: &key,
        version,
        tag: Tag::STRING,
        value: Some(&value),
        expires_at: item.expires_at,
    };
    let items = [shared, SharedItem { value: None, ..shared }];
    is_json(scan_response(items.into_iter(), Some("c"), |_, _, _| ()).flatten().collect());
    let mut json = Vec::new();
    write_item(&mut json, &item);
    let item = is_json(json);
    let value = item["value"].as_str().map(|text| text.as_bytes().to_vec());
    assert_eq!(
        value
            .or_else(|| BASE64_STANDARD
                .decode(item["value_b64"].as_str().expect("one of both"))
                .ok())
            .as_deref(),
        Some(tail)
    );
}

pub(super) fn json_answers_seeds() -> Vec<Vec<u8>> {
    let mut seeds = seeds(&["key and value", "\"\\/\u{8}\u{c}\n\r\t", "ä€𝄞\u{7f}\u{0}"]);
    seeds.push(vec![0xff, 0xfe, 0x00, b'a']);
    seeds
}
