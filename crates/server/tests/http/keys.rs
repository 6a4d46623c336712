//! Tests the routes of single keys.

use super::client::with_server;
use flotilla_listener::ListenerOptions;
use flotilla_protocol::request::Request;
use flotilla_types::{Change, Mutation, RequestId, Ttl};
use std::assert_matches;
use std::time::Duration;

#[test]
fn keys_are_written_read_and_deleted() {
    with_server(ListenerOptions::default(), |server| async move {
        let created = server.request("PUT", "/v1/kv/a%2Fb/%00", &[], "one").await;
        assert_eq!((created.status, created.header("etag")), (201, Some("\"1\"")));
        assert_eq!(created.text(), "{\"key\":\"a/b/\\u0000\",\"version\":1}\n");
        assert_eq!(server.request("PUT", "/v1/kv/a/b/%00", &[], "two").await.status, 200);
        let read = server.get("/v1/kv/a/b%2f%00?consistency=linearizable&timeout=5s").await;
        assert_eq!((read.status, read.header("etag"), read.text()), (200, Some("\"2\""), "two"));
        assert_eq!(read.header("content-type"), Some("application/octet-stream"));
        assert_eq!((read.header("flotilla-lag-ms"), read.header("flotilla-outcome")), (None, None));
        let stale = server.get("/v1/kv/a?consistency=stale").await;
        assert_eq!((stale.status, stale.header("flotilla-lag-ms")), (404, Some("17")));
        let head = server.request("HEAD", "/v1/kv/a/b/%00", &[], "").await;
        assert_eq!(
            (head.status, head.header("content-length"), head.header("etag")),
            (200, Some("3"), Some("\"2\""))
        );
        let empty = server.request("PUT", "/v1/kv/%FF", &["Content-Length: 0"], "").await;
        assert_eq!((empty.status, empty.text()), (201, "{\"key_b64\":\"/w==\",\"version\":3}\n"));
        let read = server.get("/v1/kv/%ff").await;
        assert_eq!((read.status, read.header("content-length")), (200, Some("0")));
        assert_eq!(
            server.request("DELETE", "/v1/kv/%ff", &[], "").await.text(),
            "{\"deleted\":true}\n"
        );
        assert_eq!(
            server.request("DELETE", "/v1/kv/%ff", &[], "").await.text(),
            "{\"deleted\":false}\n"
        );
        assert_eq!(server.get("/v1/kv/%ff").await.problem(), (404, "key_absent".to_owned(), None));
        assert_eq!(server.request("HEAD", "/v1/kv/%ff", &[], "").await.status, 404);
    });
}

#[test]
fn integers_are_incremented() {
    with_server(ListenerOptions::default(), |server| async move {
        let first = server.request("POST", "/v1/kv/n/incr", &[], "").await;
        assert_eq!(
            (first.status, first.header("etag"), first.text()),
            (200, Some("\"1\""), "{\"value\":1,\"version\":1,\"value_text\":\"1\"}\n")
        );
        let second = server.request("POST", "/v1/kv/n/incr?by=-43&timeout=5s", &[], "").await;
        assert_eq!(second.text(), "{\"value\":-42,\"version\":2,\"value_text\":\"-42\"}\n");
        assert_eq!(
            server.request("POST", "/v1/kv/n/incr", &["If-Match: \"1\""], "").await.status,
            412
        );
        assert_eq!(server.get("/v1/kv/n").await.text(), "-42");
        server.request("PUT", "/v1/kv/text", &[], "seven").await;
        server.request("PUT", "/v1/kv/largest", &[], &i64::MAX.to_string()).await;
        for (key, code) in [("text", "not_an_integer"), ("largest", "increment_overflow")] {
            let refused = server.request("POST", &format!("/v1/kv/{key}/incr"), &[], "").await;
            assert_eq!(refused.problem(), (409, code.to_owned(), Some("not-applied")));
        }
    });
}

#[test]
fn writes_have_the_id_of_their_idempotency_key() {
    with_server(ListenerOptions::default(), |server| async move {
        let id = "Idempotency-Key: \"9f1c\"";
        for (method, target) in
            [("PUT", "/v1/kv/k"), ("POST", "/v1/kv/n/incr"), ("DELETE", "/v1/kv/k")]
        {
            assert!(server.request(method, target, &[id], "").await.status < 300);
        }
        assert_eq!(
            server.request("GET", "/v1/kv/n", &[id], "").await.text(),
            "1",
            "reads ignore the header"
        );
        let id_of = |request: &Request| {
            if let Request::Write(mutation) = request { mutation.request_id } else { None }
        };
        let ids: Vec<_> = server.node.seen.borrow().iter().map(id_of).collect();
        let id = Some(RequestId::of(b"\"9f1c\""));
        assert_eq!(ids, [id, id, id, None]);
        for (id, status, code) in
            [("reused", 422, "idempotency_key_reused"), ("full", 503, "idempotency_table_full")]
        {
            let refused =
                server.request("PUT", "/v1/kv/k", &[&format!("Idempotency-Key: {id}")], "v").await;
            assert_eq!(refused.problem(), (status, code.to_owned(), Some("not-applied")));
            assert_eq!(refused.header("retry-after").is_some(), status == 503);
        }
    });
}

#[test]
fn puts_have_their_ttl() {
    with_server(ListenerOptions::default(), |server| async move {
        let seconds = Duration::from_secs;
        for (text, expected) in [
            ("1ms", Duration::from_millis(1)),
            ("30s", seconds(30)),
            ("30", seconds(30)),
            ("2m", seconds(120)),
            ("3650d", seconds(315_360_000)),
        ] {
            assert_eq!(
                server.request("PUT", &format!("/v1/kv/a?ttl={text}"), &[], "v").await.status / 100,
                2
            );
            let seen = server.node.seen.borrow_mut().pop();
            let Some(Request::Write(Mutation { change: Change::Put { ttl, .. }, .. })) = seen
            else {
                panic!("{text}: {seen:?}")
            };
            assert_eq!(ttl, Some(Ttl::For(expected)), "{text}");
        }
    });
}

#[test]
fn conditions_are_checked() {
    with_server(ListenerOptions::default(), |server| async move {
        server.request("PUT", "/v1/kv/k", &[], "v").await;
        let table = [
            // method, header, key, status, etag
            ("PUT", "If-None-Match: *", "k", 412, Some("\"1\"")),
            ("PUT", "If-Match: *", "absent", 412, None),
            ("PUT", "If-Match: \"9\"", "k", 412, Some("\"1\"")),
            ("PUT", "If-Match: W/\"1\"", "k", 412, Some("\"1\"")),
            ("DELETE", "If-Match: \"9\"", "k", 412, Some("\"1\"")),
            ("DELETE", "If-Match: *", "absent", 412, None),
            ("GET", "If-None-Match: \"1\"", "k", 304, Some("\"1\"")),
            ("GET", "If-None-Match: W/\"1\"", "k", 304, Some("\"1\"")),
            ("GET", "If-None-Match: *", "k", 304, Some("\"1\"")),
            ("GET", "If-None-Match: \"2\"", "k", 200, Some("\"1\"")),
            ("GET", "If-Match: \"2\"", "k", 412, Some("\"1\"")),
            ("GET", "If-Match: \"2\"", "absent", 412, None),
            ("GET", "If-Match: \"2\", \"1\"", "k", 200, Some("\"1\"")),
            ("GET", "If-None-Match: *", "absent", 404, None),
            ("PUT", "If-Match: \"1\"", "k", 200, Some("\"2\"")),
            ("PUT", "If-None-Match: *", "new", 201, Some("\"3\"")),
            ("DELETE", "If-Match: \"2\"", "k", 200, None),
        ];
        for (method, header, key, status, etag) in table {
            let response = server.request(method, &format!("/v1/kv/{key}"), &[header], "").await;
            assert_eq!(
                (response.status, response.header("etag")),
                (status, etag),
                "{method} {header} of {key}: {response:?}"
            );
            let outcome = (method != "GET" && status == 412).then_some("not-applied");
            assert_eq!(response.header("flotilla-outcome"), outcome, "{method} {header}");
            assert!(status != 304 || response.body.is_empty());
        }
    });
}

#[test]
fn values_of_any_size_are_stored_unchanged() {
    with_server(ListenerOptions::default(), |server| async move {
        for length in [1, 4095, 8192, 65_536, 65_537, 1 << 20, 8 << 20] {
            let value: String =
                (0..length).map(|n| char::from(b'a' + (n * 7 / 3 % 26) as u8)).collect();
            assert_matches!(
                server.request("PUT", "/v1/kv/big", &[], &value).await.status,
                200 | 201
            );
            assert!(server.get("/v1/kv/big").await.body == value.as_bytes(), "{length} bytes");
        }
    });
}

#[test]
fn failures_of_node_have_status_and_outcome() {
    with_server(ListenerOptions::default(), |server| async move {
        for (key, status, code, has_retry_after) in [
            ("fail-no-quorum", 503, "no_quorum", true),
            ("fail-timeout", 504, "timeout", false),
            ("fail-overloaded", 503, "overloaded", true),
            ("fail-disk-full", 507, "disk_full", false),
            ("fail-damaged", 500, "damaged", false),
            ("fail-shutting-down", 503, "shutting_down", true),
            ("fail-forbidden", 403, "forbidden", false),
            ("fail-too-large", 413, "too_large", false),
        ] {
            for method in ["GET", "PUT", "DELETE"] {
                let response = server.request(method, &format!("/v1/kv/{key}"), &[], "").await;
                let outcome = if status == 504 { "unknown" } else { "not-applied" };
                assert_eq!(
                    response.problem(),
                    (status, code.to_owned(), (method != "GET").then_some(outcome)),
                    "{method} {key}"
                );
                assert_eq!(response.header("retry-after").is_some(), has_retry_after, "{key}");
            }
        }
    });
}
