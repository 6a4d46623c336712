//! Tests `GET` and `DELETE /v1/kv`.

use super::client::{Response, Server, with_server};
use bytes::Bytes;
use flotilla_listener::ListenerOptions;
use flotilla_types::Version;
use serde_json::json;
use tokio::io::AsyncReadExt;

/// Runs a test with these keys. The value of each key is the key itself.
fn with_keys<F: Future<Output = ()>>(keys: &[&[u8]], test: impl FnOnce(Server) -> F) {
    with_server(ListenerOptions::default(), |server| {
        let rows = keys.iter().map(|key| (key.to_vec(), (Version(7), Bytes::copy_from_slice(key))));
        server.node.rows.borrow_mut().extend(rows);
        test(server)
    });
}

async fn stream(server: &Server, target: &str) -> Response {
    server.request("GET", target, &["Accept: application/x-ndjson"], "").await
}

#[test]
fn cursor_continues_after_page() {
    with_keys(&[b"a", b"b/1", b"b/2", b"b/3", b"c\xff"], |server| async move {
        let page = server.get("/v1/kv?prefix=b%2F&limit=2").await.json();
        let item = |key: &str| json!({"key": key, "value": key, "version": 7});
        assert_eq!(page["items"], json!([item("b/1"), item("b/2")]));
        let cursor = page["cursor"].as_str().unwrap();
        for target in
            [format!("/v1/kv?cursor={cursor}"), format!("/v1/kv?prefix=b/&limit=5&cursor={cursor}")]
        {
            assert_eq!(
                server.get(&target).await.json(),
                json!({"items": [item("b/3")], "cursor": null})
            );
        }
        assert_eq!(
            server.get(&format!("/v1/kv?prefix=c&cursor={cursor}")).await.problem().1,
            "bad_parameter"
        );

        let reversed = server.get("/v1/kv?start=b%2F3&reverse=true&keys_only=true").await.json();
        assert_eq!(
            reversed["items"],
            json!([{"key_b64": "Y/8=", "version": 7}, {"key": "b/3", "version": 7}])
        );
        let binary = server.get("/v1/kv?start=c").await.json();
        assert_eq!(
            binary["items"],
            json!([{"key_b64": "Y/8=", "value_b64": "Y/8=", "version": 7}])
        );
        for empty in ["prefix=nothing", "start=b&end=b", "start=c&end=a", "prefix=b&start=c"] {
            assert_eq!(
                server.get(&format!("/v1/kv?{empty}")).await.json(),
                json!({"items": [], "cursor": null}),
                "{empty}"
            );
        }
    });
}

#[test]
fn stream_has_all_pages() {
    with_keys(&[b"a", b"b", b"c", b"d", b"e"], |server| async move {
        server.node.page_items_max.set(Some(2));
        let response = stream(&server, "/v1/kv?keys_only=true").await;
        assert_eq!(
            (response.status, response.header("content-type")),
            (200, Some("application/x-ndjson"))
        );
        assert_eq!(
            (response.header("transfer-encoding"), response.header("connection")),
            (Some("chunked"), Some("close"))
        );
        let lines =
            ["a", "b", "c", "d", "e"].map(|key| format!("{{\"key\":\"{key}\",\"version\":7}}\n"));
        assert_eq!((response.text(), response.is_complete), (lines.concat().as_str(), true));
        assert_eq!(server.node.seen.borrow().len(), 3);
        let limited = stream(&server, "/v1/kv?keys_only=true&limit=3&reverse=true").await;
        assert_eq!(
            (limited.text().lines().count(), limited.text().lines().next()),
            (3, Some("{\"key\":\"e\",\"version\":7}"))
        );
        let empty = stream(&server, "/v1/kv?prefix=x").await;
        assert_eq!((limited.is_complete, empty.text(), empty.is_complete), (true, "", true));
    });
}

#[test]
fn failed_stream_is_incomplete() {
    with_keys(&[b"a", b"b", b"fail-no-quorum", b"z"], |server| async move {
        server.node.page_items_max.set(Some(2));
        let response = stream(&server, "/v1/kv").await;
        let last: serde_json::Value =
            serde_json::from_str(response.text().lines().last().unwrap()).unwrap();
        assert_eq!(
            (response.text().lines().count(), &last["error"]["code"]),
            (3, &json!("no_quorum"))
        );
        assert!(!response.is_complete);
        assert_eq!(
            stream(&server, "/v1/kv?start=c").await.problem().0,
            503,
            "the first page has failed"
        );
    });
}

#[test]
fn stream_waits_for_slow_client() {
    let keys: Vec<Vec<u8>> = (0..100u8).map(|number| vec![number + 1]).collect();
    with_keys(&keys.iter().map(Vec::as_slice).collect::<Vec<_>>(), |server| async move {
        server.node.page_items_max.set(Some(2));
        let value = Bytes::from(vec![b'v'; 1 << 20]);
        server.node.rows.borrow_mut().values_mut().for_each(|row| row.1 = value.clone());
        let mut client = server.connect().await;
        client
            .send(b"GET /v1/kv HTTP/1.1\r\nHost: localhost\r\nAccept: application/x-ndjson\r\n\r\n")
            .await;
        client.0.read_u8().await.unwrap();
        // Other requests give the stream time to continue.
        for _ in 0..50 {
            assert_eq!(server.get("/livez").await.status, 200);
        }
        let pages = server.node.seen.borrow().len();
        assert!(pages < 20, "{pages} pages of 2 MiB were read");
        let mut rest = Vec::new();
        client.0.read_to_end(&mut rest).await.unwrap();
        assert!(
            server.node.seen.borrow().len() == 50
                && rest.ends_with(b"0\r\n\r\n")
                && rest.len() > 100 << 20
        );
    });
}

#[test]
fn range_is_deleted_in_parallel() {
    let keys: Vec<Vec<u8>> = (0..300)
        .map(|number| format!("x{number:03}").into_bytes())
        .chain([b"y".to_vec()])
        .collect();
    with_keys(&keys.iter().map(Vec::as_slice).collect::<Vec<_>>(), |server| async move {
        server.node.page_items_max.set(Some(200));
        server.node.shards.set(6);
        let response = server.request("DELETE", "/v1/kv?prefix=x", &[], "").await;
        assert_eq!((response.status, response.text()), (200, "{\"deleted\":300}\n"));
        assert_eq!(server.node.in_flight_max.get(), 6, "one request for each shard");
        for empty in ["prefix=x", "start=z&end=a"] {
            assert_eq!(
                server.request("DELETE", &format!("/v1/kv?{empty}"), &[], "").await.text(),
                "{\"deleted\":0}\n",
                "{empty}"
            );
        }
        assert_eq!(server.node.rows.borrow().len(), 1);
    });
}

#[test]
fn failed_delete_of_range_has_count() {
    with_keys(&[b"a", b"b", b"fail-no-quorum"], |server| async move {
        server.node.shards.set(64);
        let response = server.request("DELETE", "/v1/kv?end=z", &[], "").await;
        assert_eq!(
            (response.problem(), &response.json()["deleted"]),
            ((503, "no_quorum".to_owned(), Some("unknown")), &json!(2))
        );
        let response = server.request("DELETE", "/v1/kv?end=z", &[], "").await;
        assert_eq!(
            (response.problem(), &response.json()["deleted"]),
            ((503, "no_quorum".to_owned(), Some("not-applied")), &json!(0))
        );
    });
}
