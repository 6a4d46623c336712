//! Tests the rules of HTTP/1.1: framing, request forms and pipelining.

use super::client::{Server, with_server};
use flotilla_listener::ListenerOptions;
use std::assert_matches;
use tokio::io::AsyncWriteExt;

/// Sends `text` and returns the statuses of all responses until the connection ends.
async fn statuses(server: &Server, text: &str) -> Vec<u16> {
    let mut client = server.connect().await;
    client.send(text.as_bytes()).await;
    let mut statuses = Vec::new();
    while let Some(response) = client.response(!text.starts_with("HEAD")).await {
        statuses.push(response.status);
    }
    statuses
}

#[test]
fn unread_bodies_are_not_parsed_as_requests() {
    with_server(
        ListenerOptions { value_bytes_max: 16, ..ListenerOptions::default() },
        |server| async move {
            let inner = "PUT /v1/kv/evil HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx";
            for (head, status) in [
                (
                    format!(
                        "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
                        inner.len()
                    ),
                    413,
                ),
                (
                    format!(
                        "PUT /v1/kv/a?x HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
                        inner.len()
                    ),
                    400,
                ),
                (
                    format!(
                        "POST /v1/nothing HTTP/1.1\r\nHost: localhost\r\nContent-Length: \
                         {}\r\n\r\n",
                        inner.len()
                    ),
                    404,
                ),
                (
                    "PUT /v1/kv/a?x HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: \
                     chunked\r\n\r\n"
                        .to_owned(),
                    400,
                ),
            ] {
                assert_eq!(statuses(&server, &format!("{head}{inner}")).await, [status], "{head}");
            }
            assert_eq!(*server.node.seen.borrow(), []);
        },
    );
}

#[test]
fn ambiguous_framing_ends_the_connection() {
    with_server(ListenerOptions::default(), |server| async move {
        // A proxy that reads the length differently could take the next bytes for another client's
        // request.
        let next = "GET /v1/kv/smuggled HTTP/1.1\r\nHost: localhost\r\n\r\n";
        for head in [
            "Content-Length: 5\r\nContent-Length: 6",
            "Content-Length: 5, 6",
            "Content-Length: +5",
            "Content-Length: -5",
            "Content-Length: 0x5",
            "Content-Length: 5 5",
            "Content-Length: 18446744073709551621",
            "Content-Length : 5",
            "Transfer-Encoding: xchunked",
            "Transfer-Encoding: chunked, identity",
            "Transfer-Encoding : chunked",
            "Transfer-Encoding:\r\n chunked",
            "X: a\rTransfer-Encoding: chunked",
            "X: a\0",
        ] {
            let text = format!(
                "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n{head}\r\n\r\n0\r\n\r\n{next}"
            );
            assert_eq!(statuses(&server, &text).await, [400], "{head}");
        }
        let old =
            format!("PUT /v1/kv/a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n{next}");
        assert_eq!(statuses(&server, &old).await, [400]);
        assert_eq!(*server.node.seen.borrow(), []);
        // RFC 9112, section 6.3: the transfer encoding overrides the length, and the connection
        // ends.
        for head in [
            "Content-Length: 5\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked\r\nContent-Length: 5",
        ] {
            let text = format!(
                "PUT /v1/kv/a HTTP/1.1\r\nHost: \
                 localhost\r\n{head}\r\n\r\n1\r\nx\r\n0\r\n\r\n{next}"
            );
            assert_matches!(statuses(&server, &text).await[..], [200 | 201], "{head}");
        }
        assert_eq!(server.node.seen.borrow().len(), 2);
        // Equal lengths are allowed.
        let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: \
                    1\r\nContent-Length: 1\r\nConnection: close\r\n\r\n";
        assert_eq!(statuses(&server, &format!("{head}x{next}")).await, [200]);
    });
}

#[test]
fn requests_have_one_host() {
    with_server(ListenerOptions::default(), |server| async move {
        for head in ["GET /v1/kv/a HTTP/1.1\r\n", "PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nHost: b\r\n"]
        {
            let refused = server.connect().await.request(&format!("{head}\r\n")).await;
            assert_eq!(
                (refused.status, refused.problem().1.as_str()),
                (400, "malformed_request"),
                "{head}"
            );
        }
        assert_eq!(*server.node.seen.borrow(), []);
    });
}

#[test]
fn all_request_forms_are_supported() {
    with_server(ListenerOptions::default(), |server| async move {
        server.request("PUT", "/v1/kv/a", &[], "v").await;
        for (text, status) in [
            // A proxy may send an absolute target, which replaces Host.
            (
                "GET http://localhost:1/v1/kv/a?timeout=1s HTTP/1.1\r\nHost: \
                 elsewhere\r\nConnection: close\r\n\r\n",
                200,
            ),
            (
                "GET http://elsewhere:1/v1/kv/a HTTP/1.1\r\nHost: localhost\r\nConnection: \
                 close\r\n\r\n",
                421,
            ),
            // HTTP/1.0 closes the connection by default and needs no Host. nginx sends one.
            ("GET /v1/kv/a HTTP/1.0\r\n\r\n", 200),
            ("GET /v1/kv/a HTTP/1.0\r\nHost: 127.0.0.1:7070\r\nConnection: close\r\n\r\n", 200),
            ("PUT /v1/kv/a HTTP/1.0\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv", 200),
            ("GET /v1/kv/a HTTP/1.0\r\nHost: localhost\r\nHost: localhost\r\n\r\n", 400),
            ("HEAD /v1/kv/a HTTP/1.0\r\n\r\n", 200),
            // Lines may end without a carriage return.
            ("GET /v1/kv/a HTTP/1.1\nHost: localhost\nConnection: close\n\n", 200),
            ("\r\nGET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 200),
            ("OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 404),
            ("CONNECT localhost:443 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 404),
            ("TRACE /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", 405),
            ("GET /v1/kv/a HTTP/3.0\r\nHost: localhost\r\n\r\n", 400),
            ("GET v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        ] {
            assert_eq!(statuses(&server, text).await, [status], "{text}");
        }
        let mut old = server.connect().await;
        for _ in 0..2 {
            let response =
                old.request("GET /v1/kv/a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n").await;
            assert_eq!((response.status, response.header("connection")), (200, Some("keep-alive")));
        }
        // HTTP/2 without negotiation is not supported.
        let mut new = server.connect().await;
        new.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        new.0.shutdown().await.unwrap();
        assert!(new.response(true).await.is_none_or(|response| response.status == 400));
    });
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    with_server(ListenerOptions::default(), |server| async move {
        let mut client = server.connect().await;
        let put = "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 44\r\n\r\nHTTP/1.1 \
                   431 as a value\r\ncontent-length: 0\r\n\r\n";
        let get = "GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n";
        client
            .send(format!("{put}{get}HEAD{}{get}P T / HTTP/1.1\r\n\r\n", &get[3..]).as_bytes())
            .await;
        assert_eq!(client.response(true).await.unwrap().status, 201);
        assert!(
            client.response(true).await.unwrap().body.starts_with(b"HTTP/1.1 431"),
            "the value only looks like a response"
        );
        assert_eq!(client.response(false).await.unwrap().header("content-length"), Some("44"));
        assert_eq!(client.response(true).await.unwrap().body.len(), 44);
        assert_eq!(client.response(true).await.unwrap().problem().1, "malformed_request");
        assert!(client.is_closed().await);
    });
}

#[test]
fn starting_node_sends_no_event_to_a_watcher() {
    with_server(ListenerOptions::default(), |server| async move {
        server.node.is_starting.set(true);
        let response = server.request("GET", "/v1/watch", &["Last-Event-ID: abc"], "").await;
        assert_eq!(response.text(), ": the node is starting\n");
        assert_eq!(response.header("content-type"), Some("text/event-stream; charset=utf-8"));
    });
}
