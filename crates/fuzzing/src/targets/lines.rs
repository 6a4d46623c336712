//! The lines of an export, and the files that `flotilla import` reads.

use flotilla_api::http::write_item;
use flotilla_input::{Compression, InputOptions, Records};
use flotilla_transfer::item::Item;
use flotilla_types::{Key, Version};
use std::io::Cursor;

pub(super) fn ndjson_line(input: &[u8]) {
    let Ok(item) = Item::parse(input.to_vec()) else { return };
    assert_eq!(item.line, input);
    let Ok(key) = Key::new(item.key.clone()) else { return };
    let mut line = Vec::new();
    write_item(
        &mut line,
        &flotilla_api::http::Item {
            key: &key,
            version: Version(1),
            value: item.value.as_deref(),
            expires_at: None,
        },
    );
    let again = Item::parse(line).expect("exported lines can be imported");
    assert_eq!((again.key, again.value), (item.key, item.value));
}

pub(super) fn ndjson_line_seeds() -> Vec<Vec<u8>> {
    let lines = [
        "{\"key\":\"a\",\"value\":\"1\",\"version\":7}",
        "{\"key_b64\":\"/w==\",\"value_b64\":\"AAE=\",\"version\":7}",
        "{\"key\":\"\\u00e4\\n\"}",
        "{\"error\":{\"status\":503,\"detail\":\"no quorum\"}}",
    ];
    lines.iter().map(|line| line.as_bytes().to_vec()).collect()
}

pub(super) fn import_file(input: &[u8]) {
    // A decompressor allocates the window that its input asks for.
    if Compression::detect(input).is_some() {
        return;
    }
    let bytes = Box::new(Cursor::new(input.to_vec()));
    let Ok(mut records) = Records::open(bytes, &InputOptions::default()) else { return };
    let mut line = 1;
    while let Ok(Some(record)) = records.read() {
        assert_eq!(record.to_index().is_some(), record.is_index);
        assert!(record.line >= line && Key::new(record.key).is_ok());
        line = record.line;
    }
}

pub(super) fn import_file_seeds() -> Vec<Vec<u8>> {
    let files = [
        "\u{feff}Title\r\nkey; value; expires_at_ms\r\nä; \"1\n\"\"\"; 4.102444800000E+12\r\n",
        "sep=|\nvalue_b64|key\n/w==|a\n",
        r#"[{"key":"ä","flags":0,"value":"MQ=="}]"#,
        r#"{"header":{},"kvs":[{"key":"YQ==","value":"MQ==","lease":0}],"more":false,"count":1}"#,
        r#"{"index":"i","db":1,"arguments":["SCHEMA",{"b64":"/w=="},"TAG"]}"#,
        r#"{"z":{"type":"zset","value":[["a",1.5]],"ttl":9.5,"expireat":4102444800.5}}"#,
        r#"{"key":"s","type":"stream","ttl":"1m","value":[{"id":"1-0","body":{"f":"v"}}]}"#,
    ];
    let mut seeds = ndjson_line_seeds();
    seeds.extend(files.map(Vec::from));
    seeds.push(files[0].encode_utf16().flat_map(u16::to_le_bytes).collect());
    seeds
}
