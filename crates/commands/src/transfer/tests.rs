use super::*;
use crate::{CallLimits, MemoryStore};
use flotilla_api::redis::Value;
use flotilla_types::Key;
use std::assert_matches;

#[test]
fn items_survive_json_commands_and_paging() {
    let stream = concat!(
        r#"[{"id":"1-1","fields":[{"field":"f","value":"1"},{"field":"f","value_b64":"/w=="}]},"#,
        r#"{"last_id":"9-0","max_deleted_id":"9-0","entries_added":2},"#,
        r#"{"group":"g","last_id":"9-0","entries_read":2},"#,
        r#"{"group":"g","consumer":"c","seen_at_ms":7,"active_at_ms":5},"#,
        r#"{"group":"g","consumer":"c","id":"9-0","delivered_at_ms":5,"deliveries":3}]"#,
    );
    let scores = concat!(
        r#"[{"member":"a","score":"-inf"},{"member":"b","score":0.30000000000000004},"#,
        r#"{"member":"c","score":7365396234240001},{"member":"d","score":1e300}]"#,
    );
    let deadlines = concat!(
        r#"[{"field":"b","value":"1","expires_at_ms":1800000000000},"#,
        r#"{"field":"a","value":"2","expires_at_ms":1800000000001},{"field":"c","value":"3"}]"#,
    );
    for (value_type, json) in [
        (ValueType::Hash, deadlines),
        (ValueType::Hash, r#"[{"field_b64":"/w==","value":""},{"field":"[","value":"\n"}]"#),
        (ValueType::List, r#"[{"value":"a"},{"value":"a"},{"value":"ä"}]"#),
        (ValueType::Set, r#"[{"member":"a"}]"#),
        (ValueType::SortedSet, scores),
        (ValueType::Stream, stream),
    ] {
        let mut store = MemoryStore::new(CallLimits::default());
        let key = Bytes::from("key");
        let items = parse_items(value_type, json).expect("valid items");
        for command in add_commands(&key, value_type, &items) {
            let reply = store.run_words(&command);
            assert_matches!(reply, Value::Integer(_));
        }
        let key = Key::new(key).expect("a key");
        let mut out = b"[".to_vec();
        let mut next = Cursor::start(value_type);
        while let Some(cursor) = next {
            let cursor = Cursor::decode(&cursor.encode()).expect("a cursor");
            let (items, rest) = store.with(|cx| cursor.read(cx, &key, 2)).expect("a page");
            write_items(&mut out, &items);
            next = rest;
        }
        out.push(b']');
        assert_eq!(String::from_utf8_lossy(&out), json);
    }
}

#[test]
fn error_names_item_and_field() {
    let too_many = format!("[{}0]", "0,".repeat(ITEMS_MAX));
    for (value_type, json, expected) in [
        (ValueType::List, "{}", "items: expected a list"),
        (ValueType::List, &too_many, "items: expected a list of at most 10000"),
        (ValueType::List, r#"[{"value":"a"},"b"]"#, "items[1]: expected an object"),
        (ValueType::List, r#"[{"value":1}]"#, "items[0]: value must be a string"),
        (ValueType::Hash, r#"[{"value":"a"}]"#, "items[0]: field or field_b64 is missing"),
        (ValueType::Set, r#"[{"member":"a","score":1}]"#, "items[0]: unexpected field `score`"),
        (ValueType::SortedSet, r#"[{"member":"a","score":"nan"}]"#, "items[0]: score must be"),
        (ValueType::Stream, r#"[{"id":"*","fields":[]}]"#, "items[0]: id must be"),
        (ValueType::Stream, r#"[{"id":"1-1","fields":[{}]}]"#, "items[0]: fields[0]: field or"),
    ] {
        let error = parse_items(value_type, json).expect_err(expected);
        assert!(error.starts_with(expected), "{error}");
    }
}
