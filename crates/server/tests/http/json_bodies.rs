//! Tests how all routes read JSON.

use super::client::{request, with_server};
use flotilla_listener::ListenerOptions;
use flotilla_protocol::request::Request;
use flotilla_types::{Key, Mutation, Ttl};
use serde_json::json;
use std::time::Duration;

/// Each line is `route body -> part of the error`.
fn assert_refused(cases: &str) {
    with_server(ListenerOptions::default(), |server| async move {
        for case in cases.lines() {
            let (route, rest) = case.trim().split_once(' ').unwrap();
            let (body, expected) = rest.split_once(" -> ").unwrap();
            for bytes in encodings(body) {
                let path = format!("/v1/{route}");
                let response = request(server.address, "POST", &path, &[], bytes).await;
                assert_eq!(response.problem(), (400, "bad_body".to_owned(), Some("not-applied")));
                assert!(response.text().contains(expected), "{case}: {}", response.text());
            }
        }
        assert_eq!(*server.node.seen.borrow(), []);
    });
}

fn encodings(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("\u{feff}{text}");
    [
        text.into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.into(),
    ]
}

#[test]
fn lists_are_not_objects() {
    assert_refused(
        r#"batch [[]] -> expected an object, found a list
        batch {"ops":[["get"]]} -> ops[0]: expected an object
        batch {"ops":[{"delete":["a",null,null]}]} -> ops[0].delete: expected an object
        txn [] -> expected an object, found a list
        txn {"if":[["a",null,1,null,null,null]]} -> if[0]: expected an object
        users ["root",true] -> expected an object
        users/shop/rotate [null] -> expected an object
        cluster/nodes [] -> expected an object"#,
    );
}

#[test]
fn errors_name_the_field_and_no_rust_type() {
    assert_refused(
        r#"txn {"then":[{"put":{"ttl_ms":"soon"}}]} -> then[0].put.ttl_ms: expected a whole number
        txn {"if":[{"exists":"yes"}]} -> if[0].exists: expected true or false, found a string
        txn {"else":{}} -> else: expected a list, found an object
        batch {"ops":[{"put":{"value":42}}]} -> ops[0].put.value: expected a string, found 42
        batch {"ops":[{"put":{"if_version":-1}}]} -> if_version: expected a whole number from 0
        batch {"ops":[{}]} -> ops[0]: expected exactly one of put, get and delete
        users {"name":"a","read":"a/"} -> read: expected a list, found a string
        users/shop/rotate {"certificate":true} -> certificate: expected a string, found true
        cluster/nodes {"weight":1.5} -> weight: expected a whole number"#,
    );
}

#[test]
fn deadline_in_seconds_is_refused() {
    assert_refused(
        r#"batch {"ops":[{"put":{"key":"a","value":"","expires_at_ms":1000000000}}]} -> seconds
        txn {"else":[{"put":{"key":"a","value":"","expires_at_ms":100000000000}}]} -> seconds"#,
    );
}

#[test]
fn batch_with_ttl_is_read_in_each_encoding() {
    with_server(ListenerOptions::default(), |server| async move {
        let body = json!({"ops": [{"put": {"key": "Zürich", "value": "🚢", "ttl": "30s"}}]});
        let ttl = Ttl::For(Duration::from_secs(30));
        let put = Mutation::put_with_ttl(Key::new("Zürich").unwrap(), "🚢", ttl);
        for bytes in encodings(&body.to_string()) {
            request(server.address, "POST", "/v1/batch", &[], bytes).await;
            assert_eq!(server.node.seen.take(), [Request::Write(put.clone())]);
        }
    });
}

#[test]
fn other_encodings_are_refused_with_their_line() {
    with_server(ListenerOptions::default(), |server| async move {
        for (body, cause) in [
            (&b"{\n\"Z\xfcrich\":1}"[..], "line 2 is not UTF-8"),
            (b"{\0}\0", "line 1 has a NUL"),
            (b"\xff\xfe\0\0{\0\0\0}\0\0\0", "line 1 has a NUL"),
        ] {
            let response = request(server.address, "POST", "/v1/batch", &[], body).await;
            assert!(response.text().contains(cause), "{}", response.text());
        }
    });
}
