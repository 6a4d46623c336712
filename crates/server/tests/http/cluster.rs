//! Tests the routes of the cluster, the probes and the shutdown.

use super::client::with_server;
use flotilla_http::join;
use flotilla_listener::ListenerOptions;
use serde_json::json;

fn join_request(name: &str) -> String {
    let id = "00000000000000ab";
    json!({"id": id, "name": name, "http": "h:1", "peer": "p:1", "data_format": 1, "zone": "",
        "formats": [1, 1], "replace": false})
    .to_string()
}

#[test]
fn cluster_is_shown() {
    with_server(ListenerOptions::default(), |server| async move {
        assert_eq!(server.get("/v1/cluster").await.text(), "{\"nodes\":[]}");
        assert_eq!(
            server.get("/v1/cluster?consistency=stale").await.text(),
            "{\"nodes\":[],\"authoritative\":false}"
        );
        let located = server.get("/v1/locate/foo").await.json();
        assert_eq!(located, json!({"slot": 12182, "shard": 3, "leader": null, "replicas": ["n1"]}));
        let stats = server.get("/v1/stats").await;
        assert_eq!(
            (stats.status, stats.header("access-control-allow-origin")),
            (200, None),
            "no website may read it"
        );
        assert_eq!(stats.json()["node"], "n1");
        let metrics = server.get("/metrics").await;
        for line in [
            "# TYPE flotilla_http_requests_total counter",
            "flotilla_http_requests_total{route=\"cluster\",status=\"2xx\",outcome=\"ok\"} 4",
            "flotilla_http_request_duration_seconds_count{route=\"cluster\"} 4",
        ] {
            assert!(
                metrics.text().lines().any(|found| found == line),
                "{line} is missing in:\n{}",
                metrics.text()
            );
        }
    });
}

#[test]
fn nodes_join() {
    with_server(ListenerOptions::default(), |server| async move {
        let joined = server
            .request(
                "POST",
                "/v1/cluster/nodes",
                &["Origin: http://localhost"],
                &join_request("n4"),
            )
            .await;
        assert_eq!(
            (joined.status, join::decode_answer(&joined.body).as_deref()),
            (200, Some(&b"state\xff"[..]))
        );
        let taken = server.request("POST", "/v1/cluster/nodes", &[], &join_request("taken")).await;
        assert_eq!(taken.problem(), (409, "name_taken".to_owned(), Some("not-applied")));
        let silent = server
            .request("POST", "/v1/cluster/nodes?timeout=20ms", &[], &join_request("silent"))
            .await;
        assert_eq!(silent.problem(), (504, "timeout".to_owned(), Some("not-applied")));
    });
}

#[test]
fn probes_and_dashboard_are_served() {
    with_server(ListenerOptions::default(), |server| async move {
        assert_eq!(server.get("/livez").await.status, 200);
        assert_eq!(server.get("/readyz").await.status, 200);
        server.node.paused.set(true);
        assert_eq!(server.get("/readyz").await.problem(), (503, "not_ready".to_owned(), None));
        let page = server.get("/").await;
        assert!(
            page.header("content-type").unwrap().starts_with("text/html")
                && page.text().starts_with("<!doctype html>")
        );
        assert!(
            page.header("content-security-policy")
                .unwrap()
                .starts_with("default-src 'none'; script-src 'self';")
        );
        for (path, content_type) in
            [("/dashboard.js", "text/javascript"), ("/style.css", "text/css")]
        {
            assert!(page.text().contains(&format!("\"{}\"", &path[1..])), "{path}");
            let file = server.get(path).await;
            assert!(
                file.status == 200
                    && file.header("content-type").unwrap().starts_with(content_type),
                "{path}"
            );
        }
    });
}

#[test]
fn shutdown_waits_for_requests_in_flight() {
    with_server(ListenerOptions::default(), |server| async move {
        let (mut idle, mut idle_plain, mut busy) =
            (server.connect().await, server.connect().await, server.connect().await);
        assert_eq!(
            idle.request("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await.status,
            200
        );
        assert_eq!(
            idle_plain.request("GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.status,
            404
        );
        server.node.paused.set(true);
        busy.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx").await;
        server.node.has_seen(2).await;
        server.shutdown.notify_one();
        assert!(idle.is_closed().await && idle_plain.is_closed().await);
        server.node.resume();
        assert_eq!(busy.response(true).await.unwrap().status, 201);
        assert!(busy.is_closed().await);
        server.task.await.unwrap();
    });
}

/// A reset would discard the part of the response that is still on its way.
#[test]
fn shutdown_does_not_reset_a_connection_with_an_unread_request() {
    for target in ["/v1/kv/a", "/v1/kv/a?timeout=1m"] {
        with_server(ListenerOptions::default(), |server| async move {
            let request = format!("DELETE {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            let (mut idle, mut busy) = (server.connect().await, server.connect().await);
            idle.request("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
            server.node.paused.set(true);
            busy.send(request.as_bytes()).await;
            server.node.has_seen(1).await;
            busy.send(request.as_bytes()).await;
            server.shutdown.notify_one();
            assert!(idle.is_closed().await);
            server.node.resume();
            assert!(busy.response(true).await.is_some());
            assert!(busy.is_closed_in_order().await, "{target}");
        });
    }
}
