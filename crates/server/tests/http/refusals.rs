//! Tests that invalid requests have the right error and never reach the node.

use super::client::with_server;
use flotilla_listener::ListenerOptions;

#[test]
fn invalid_requests_are_refused() {
    with_server(
        ListenerOptions { value_bytes_max: 16, ..ListenerOptions::default() },
        |server| async move {
            let key_4097 = format!("/v1/kv/{}", "k".repeat(4097));
            let key_encoded = format!("/v1/kv/{}", "%41".repeat(4097));
            let key_huge = format!("/v1/kv/{}", "k".repeat(70_000));
            let header_huge = format!("X: {}", "x".repeat(90_000));
            let id_256 = format!("Idempotency-Key: {}", "i".repeat(256));
            let many: Vec<String> = (0..120).map(|n| format!("X-{n}: 1")).collect();
            let many: Vec<&str> = many.iter().map(String::as_str).collect();
            type Row<'a> = (&'a str, &'a str, &'a [&'a str], &'a str, u16, &'a str);
            let table: &[Row<'_>] = &[
                ("PUT", "/v1/kv/", &[], "v", 400, "key_empty"),
                ("GET", "/v1/kv/", &[], "", 400, "key_empty"),
                ("DELETE", "/v1/kv/", &[], "", 400, "key_empty"),
                ("PUT", &key_4097, &[], "v", 414, "key_too_long"),
                ("GET", &key_encoded, &[], "", 414, "key_too_long"),
                ("PUT", &key_huge, &[], "v", 414, "key_too_long"),
                ("PUT", "/v1/kv/a%2", &[], "v", 400, "bad_encoding"),
                ("PUT", "/v1/kv/a%zz", &[], "v", 400, "bad_encoding"),
                ("PUT", "/v1/kv/a?x=1", &[], "v", 400, "unknown_parameter"),
                ("GET", "/v1/kv/a?ttl=1s", &[], "", 400, "unknown_parameter"),
                ("PUT", "/v1/kv/a?consistency=stale", &[], "v", 400, "unknown_parameter"),
                ("DELETE", "/v1/kv/a?timeout=1s&timeout=2s", &[], "", 400, "repeated_parameter"),
                ("PUT", "/v1/kv/a?timeout=61s", &[], "v", 400, "bad_parameter"),
                ("PUT", "/v1/kv/a?timeout=0s", &[], "v", 400, "bad_parameter"),
                ("GET", "/v1/kv/a?consistency=eventual", &[], "", 400, "bad_parameter"),
                ("GET", "/v1/cluster?x", &[], "", 400, "unknown_parameter"),
                ("GET", "/livez?x", &[], "", 400, "unknown_parameter"),
                ("PUT", "/v1/kv/a", &["If-Match: 7"], "v", 400, "bad_condition"),
                ("PUT", "/v1/kv/a", &["If-None-Match: "], "v", 400, "bad_condition"),
                ("GET", "/v1/kv/a", &["If-None-Match: \"7"], "", 400, "bad_condition"),
                (
                    "DELETE",
                    "/v1/kv/a",
                    &["If-Match: *", "If-Match: \"1\""],
                    "",
                    400,
                    "bad_condition",
                ),
                ("PUT", "/v1/kv/a", &["Content-Range: bytes 0-1/9"], "v", 400, "bad_body"),
                ("PUT", "/v1/kv/a", &[], "seventeen bytes!!", 413, "too_large"),
                ("PUT", "/v1/kv/a", &["Content-Length: 99999999999"], "", 413, "too_large"),
                ("PUT", "/v1/kv/a?ttl=0s", &[], "v", 400, "bad_parameter"),
                ("PUT", "/v1/kv/a?ttl=3651d", &[], "v", 400, "bad_parameter"),
                ("PUT", "/v1/kv/a", &["Idempotency-Key: "], "v", 400, "bad_idempotency_key"),
                (
                    "DELETE",
                    "/v1/kv/a",
                    &["Idempotency-Key: 1", "Idempotency-Key: 1"],
                    "",
                    400,
                    "bad_idempotency_key",
                ),
                ("POST", "/v1/kv/a/incr", &[&id_256], "", 400, "bad_idempotency_key"),
                ("POST", "/v1/cluster/nodes", &["Idempotency-Key: 1"], "{}", 501, "not_built"),
                ("POST", "/v1/kv//incr?by=1", &[], "", 405, "method_not_allowed"),
                ("POST", "/v1/kv/a/incr?by=1.5", &[], "", 400, "bad_parameter"),
                ("POST", "/v1/kv/a/incr?by=9223372036854775808", &[], "", 400, "bad_parameter"),
                ("POST", "/v1/kv/a/incr", &["If-Match: 7"], "", 400, "bad_condition"),
                ("POST", "/v1/kv/a/incr", &[], "{\"by\":2}", 400, "bad_body"),
                (
                    "POST",
                    "/v1/kv/a/incr",
                    &["Origin: http://evil.example"],
                    "",
                    403,
                    "cross_origin",
                ),
                ("GET", "/v1/kv?limit=0", &[], "", 400, "bad_parameter"),
                ("GET", "/v1/kv?cursor=abcd", &[], "", 400, "bad_parameter"),
                (
                    "GET",
                    "/v1/kv?cursor=abcd",
                    &["Accept: application/x-ndjson"],
                    "",
                    400,
                    "bad_parameter",
                ),
                ("GET", "/v1/kv?after=a", &[], "", 400, "unknown_parameter"),
                ("DELETE", "/v1/kv", &[], "", 400, "bad_parameter"),
                ("DELETE", "/v1/kv?prefix=&start=", &[], "", 400, "bad_parameter"),
                ("DELETE", "/v1/kv?prefix=a&limit=1", &[], "", 400, "unknown_parameter"),
                ("DELETE", "/v1/kv?prefix=a", &["If-Match: *"], "", 400, "bad_condition"),
                ("POST", "/v1/kv", &[], "", 405, "method_not_allowed"),
                ("POST", "/v1/restore", &[], "{}", 400, "bad_backup"),
                (
                    "POST",
                    "/v1/cluster/nodes/n1/drain",
                    &["Origin: http://evil.example"],
                    "",
                    403,
                    "cross_origin",
                ),
                ("POST", "/v1/cluster/nodes/n1/drain?undo=perhaps", &[], "", 400, "bad_parameter"),
                ("DELETE", "/v1/cluster/nodes/%ff", &[], "", 400, "bad_encoding"),
                ("POST", "/v1/shards/x/leader", &[], "", 404, "shard_absent"),
                ("POST", "/v1/shards/0/split?slot=70000", &[], "", 400, "bad_parameter"),
                ("POST", "/v1/shards/0/merge", &[], "", 400, "bad_parameter"),
                ("POST", "/v1/cluster/split", &[], "", 400, "bad_parameter"),
                (
                    "POST",
                    "/v1/cluster/rebalance?bytes_per_second=fast",
                    &[],
                    "",
                    400,
                    "bad_parameter",
                ),
                ("GET", "/v1/nothing", &[], "", 404, "no_route"),
                ("POST", "/v1/nothing", &[], "{}", 404, "no_route"),
                ("POST", "/v1/kv/a", &[], "v", 405, "method_not_allowed"),
                ("PATCH", "/v1/cluster", &[], "", 405, "method_not_allowed"),
                ("QUERY", "/v1/kv/a", &["Idempotency-Key: 1"], "", 405, "method_not_allowed"),
                ("OPTIONS", "/v1/kv/a", &[], "", 405, "method_not_allowed"),
                ("POST", "/v1/cluster/nodes", &[], "{", 400, "bad_body"),
                (
                    "POST",
                    "/v1/cluster/nodes",
                    &["Origin: http://evil.example"],
                    "{}",
                    403,
                    "cross_origin",
                ),
                ("PUT", "/v1/kv/a", &[&header_huge], "v", 431, "headers_too_large"),
                ("PUT", "/v1/kv/a", &many, "v", 431, "headers_too_large"),
                ("PUT", "/v1/kv/a", &["Content-Length: x"], "", 400, "malformed_request"),
                (
                    "PUT",
                    "/v1/kv/a",
                    &["Content-Length: 1", "Transfer-Encoding: chunked, gzip"],
                    "",
                    400,
                    "malformed_request",
                ),
                ("PUT", "/v1/kv/a", &["Transfer-Encoding: chunked"; 2], "", 501, "not_built"),
                ("PUT", "/v1/kv/a", &["Transfer-Encoding: gzip, chunked"], "", 501, "not_built"),
                ("PUT", "/v1/kv/a b", &[], "v", 400, "malformed_request"),
                ("P T", "/v1/kv/a", &[], "v", 400, "malformed_request"),
            ];
            for (method, target, headers, body, status, code) in table {
                let response = server.request(method, target, headers, body).await;
                let request = format!("{method} {}", &target[..target.len().min(40)]);
                // An invalid head may be from a write, so the response has an outcome.
                let outcome = (!matches!(*method, "GET" | "OPTIONS")).then_some("not-applied");
                assert_eq!(response.problem(), (*status, (*code).to_owned(), outcome), "{request}");
                assert_eq!(response.header("allow").is_some(), *status == 405, "{request}");
            }
            assert_eq!(*server.node.seen.borrow(), []);
            assert_eq!(
                server.request("POST", "/v1/kv/a", &[], "").await.header("allow"),
                Some("GET, HEAD, PUT, DELETE")
            );
        },
    );
}

#[test]
fn requests_for_unknown_host_names_are_refused() {
    with_server(
        ListenerOptions { host_names: vec!["kv.example".to_owned()], ..ListenerOptions::default() },
        |server| async move {
            let send = async |method: &str, host: &str, origin: &str| {
                let text = format!(
                    "{method} /v1/kv/a HTTP/1.1\r\nHost: {host}\r\n{origin}Content-Length: \
                     0\r\nConnection: close\r\n\r\n"
                );
                server.connect().await.request(&text).await
            };
            assert_eq!(
                send("PUT", "kv.example:7070", "Origin: http://kv.example:7070\r\n").await.status,
                201
            );
            let seen = server.node.seen.borrow().len();
            // After DNS rebinding, the browser takes both for the same origin.
            for method in ["GET", "PUT", "DELETE"] {
                let refused =
                    send(method, "evil.example:7070", "Origin: http://evil.example:7070\r\n").await;
                assert_eq!(refused.problem().1, "unknown_host", "{method}");
                assert!(
                    refused.status == 421
                        && refused
                            .text()
                            .contains("unknown host \\\"evil.example\\\": add it to --host-names")
                );
            }
            for method in ["PUT", "DELETE", "POST"] {
                let refused =
                    send(method, "kv.example:7070", "Origin: http://evil.example\r\n").await;
                assert_eq!(
                    refused.problem(),
                    (403, "cross_origin".to_owned(), Some("not-applied")),
                    "{method}"
                );
            }
            assert_eq!(
                send("GET", "kv.example:7070", "Sec-Fetch-Site: cross-site\r\n").await.problem().1,
                "cross_origin"
            );
            assert_eq!(server.node.seen.borrow().len(), seen);
            let value = send("GET", "kv.example:7070", "Sec-Fetch-Site: same-origin\r\n").await;
            assert_eq!(
                (value.status, value.header("x-content-type-options")),
                (200, Some("nosniff"))
            );
        },
    );
}
