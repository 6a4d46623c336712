//! Tests limits on bodies, connections and times.

use super::client::{with_limits, with_server};
use flotilla_gateway::{AdmissionLimits, UnreadReplies};
use flotilla_listener::ListenerOptions;
use flotilla_types::Pools;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[test]
fn long_and_incomplete_bodies_are_refused() {
    with_server(
        ListenerOptions { value_bytes_max: 16, ..ListenerOptions::default() },
        |server| async move {
            let chunked =
                "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
            let long = server
                .connect()
                .await
                .request(&format!("{chunked}a\r\n0123456789\r\n7\r\n0123456\r\n"))
                .await;
            assert_eq!(long.problem(), (413, "too_large".to_owned(), Some("not-applied")));
            for text in [
                format!("{chunked}a\r\n01234"),
                format!("{chunked}zz\r\n"),
                "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n0123"
                    .to_owned(),
            ] {
                let mut client = server.connect().await;
                client.send(text.as_bytes()).await;
                client.0.shutdown().await.unwrap();
                let incomplete = client.response(true).await.unwrap();
                assert_eq!(
                    incomplete.problem(),
                    (400, "body_cut_short".to_owned(), Some("not-applied")),
                    "{text}"
                );
                assert!(client.is_closed().await);
            }
            assert_eq!(*server.node.seen.borrow(), []);
            let text =
                format!("{chunked}a\r\n0123456789\r\n6;x=y\r\n012345\r\n0\r\nTrailer: 1\r\n\r\n");
            assert_eq!(server.connect().await.request(&text).await.status, 201);
            assert_eq!(server.get("/v1/kv/a").await.text(), "0123456789012345");
        },
    );
}

#[test]
fn refusal_arrives_while_client_still_sends() {
    with_server(
        ListenerOptions { value_bytes_max: 1 << 20, ..ListenerOptions::default() },
        |server| async move {
            let mut client = server.connect().await;
            client
                .send(
                    b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4194304\r\n\r\n",
                )
                .await;
            client.send(&vec![b'x'; 4 << 20]).await;
            assert_eq!(client.response(true).await.unwrap().status, 413);
        },
    );
}

#[test]
fn bodies_are_refused_before_they_are_sent() {
    let limits = AdmissionLimits { requests_max: 1, pools: Pools::uniform(25) };
    with_limits(
        limits,
        ListenerOptions { value_bytes_max: 100, ..ListenerOptions::default() },
        |server| async move {
            let key_long = format!("/v1/kv/{}", "k".repeat(4097));
            for (target, length, status) in [
                ("/v1/kv/a", 101, 413),
                ("/v1/kv/a", 51, 503),
                ("/v1/kv/fail-disk-full", 9, 507),
                (&key_long, 9, 414),
                ("/v1/kv/a?ttl=0s", 9, 400),
                ("/v1/kv/", 9, 400),
                ("/v1/nothing", 9, 404),
            ] {
                let mut client = server.connect().await;
                let head = format!(
                    "PUT {target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: \
                     {length}\r\nExpect: 100-continue\r\n\r\n"
                );
                let response = client.request(&head).await;
                assert_eq!(
                    (response.status, response.header("flotilla-outcome")),
                    (status, Some("not-applied")),
                    "{target}"
                );
                client.0.shutdown().await.unwrap();
                assert!(client.is_closed().await, "later bytes are not a request");
            }
            assert_eq!(*server.node.seen.borrow(), []);
            let mut client = server.connect().await;
            let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\nExpect: \
                        100-continue\r\n\r\n";
            assert_eq!(client.request(head).await.status, 100);
            client.send(b"abc").await;
            assert_eq!(client.response(true).await.unwrap().status, 201);
            assert_eq!(
                client.request("GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.text(),
                "abc"
            );
        },
    );
}

#[test]
fn stalled_connections_are_closed() {
    let short = Duration::from_millis(40);
    let options = ListenerOptions {
        head_timeout: short,
        body_timeout: short,
        idle_timeout: short,
        ..ListenerOptions::default()
    };
    with_server(options, |server| async move {
        for text in ["", "\r\n"] {
            let mut idle = server.connect().await;
            idle.send(text.as_bytes()).await;
            assert!(idle.is_closed().await, "closed silently: no request was sent");
        }
        for text in [
            "PUT /v1/kv/a HTTP/1.1\r\nHo",
            "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n0123",
        ] {
            let mut client = server.connect().await;
            client.send(text.as_bytes()).await;
            assert_eq!(
                client.response(true).await.unwrap().problem(),
                (408, "request_stalled".to_owned(), Some("not-applied"))
            );
            assert!(client.is_closed().await);
        }
        assert_eq!(*server.node.seen.borrow(), []);
    });
}

#[test]
fn timeout_includes_the_body() {
    with_server(
        ListenerOptions { head_timeout: Duration::from_millis(40), ..ListenerOptions::default() },
        |server| async move {
            let mut client = server.connect().await;
            client
                .send(
                    b"PUT /v1/kv/a?timeout=30ms HTTP/1.1\r\nHost: localhost\r\n\
                Content-Length: 9\r\n\r\n0123",
                )
                .await;
            assert_eq!(
                client.response(true).await.unwrap().problem(),
                (408, "request_stalled".to_owned(), Some("not-applied"))
            );
            assert_eq!(*server.node.seen.borrow(), []);
        },
    );
}

#[test]
fn slow_clients_are_disconnected() {
    // Long enough for the test's own client between connecting and sending.
    let (head_timeout, idle_timeout) = (Duration::from_millis(100), Duration::from_secs(1));
    with_server(
        ListenerOptions { head_timeout, idle_timeout, ..ListenerOptions::default() },
        |server| async move {
            // Single bytes do not extend the time for a head.
            let mut slow = server.connect().await;
            let mut response = None;
            for byte in b"GET /v1/kv/a HTTP/1.1\r\nX: ".iter().chain(std::iter::repeat(&b'x')) {
                if slow.0.write_all(&[*byte]).await.is_err() {
                    break;
                }
                // A timeout around the whole response could drop its first bytes.
                if tokio::time::timeout(Duration::from_millis(10), slow.0.readable()).await.is_ok()
                {
                    response = slow.response(true).await;
                    break;
                }
            }
            assert_eq!(response.unwrap().problem().1, "request_stalled");
            // A client that does not read its response uses memory.
            server.request("PUT", "/v1/kv/big", &[], &"x".repeat(8 << 20)).await;
            let mut blocked = server.connect().await;
            blocked.send(b"GET /v1/kv/big HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
            loop {
                let metrics = server.request("GET", "/metrics", &["Connection: close"], "").await;
                if metrics.text().lines().any(|line| line == "flotilla_http_connections 1") {
                    break;
                }
                tokio::task::yield_now().await;
            }
            let mut received = Vec::new();
            let end = blocked.0.read_to_end(&mut received).await;
            assert!(end.is_err() || received.len() < 8 << 20, "the response must be incomplete");
        },
    );
}

#[cfg(target_os = "linux")]
#[test]
fn kernel_buffers_little_of_an_unread_response() {
    /// Unsent bytes in the kernel between two ports.
    fn unsent(from: u16, to: u16) -> Option<usize> {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        table.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let port = |field: &str| u16::from_str_radix(field.rsplit(':').next()?, 16).ok();
            let queue = fields[4].split(':').next()?;
            (port(fields[1]) == Some(from) && port(fields[2]) == Some(to))
                .then(|| usize::from_str_radix(queue, 16).unwrap())
        })
    }
    with_server(ListenerOptions::default(), |server| async move {
        server.request("PUT", "/v1/kv/big", &[], &"x".repeat(8 << 20)).await;
        let mut blocked = server.connect().await;
        blocked.send(b"GET /v1/kv/big HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
        let mut client = server.connect().await;

        for _ in 0..500 {
            assert_eq!(
                client.request("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await.status,
                200
            );
        }
        let bytes = unsent(server.address.port(), blocked.0.local_addr().unwrap().port()).unwrap();
        assert!((1..1 << 20).contains(&bytes), "{bytes} bytes");
    });
}

#[test]
fn requests_and_their_bytes_are_limited() {
    with_limits(
        AdmissionLimits { requests_max: 2, pools: Pools::uniform(4) },
        ListenerOptions::default(),
        |server| async move {
            let (mut first, mut second) = (server.connect().await, server.connect().await);
            server.node.paused.set(true);
            let put = "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 6\r\n\r\n012345";
            first.send(put.as_bytes()).await;
            server.node.has_seen(1).await;
            assert_eq!(
                second.request(put).await.problem(),
                (503, "overloaded".to_owned(), Some("not-applied"))
            );
            let mut third = server.connect().await;
            third.send(b"GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
            server.node.has_seen(2).await;
            assert_eq!((server.admission.requests(), server.admission.bytes()), (2, 6));
            assert_eq!(
                server.get("/v1/kv/a").await.problem(),
                (503, "overloaded".to_owned(), None)
            );
            server.node.resume();
            assert_eq!(first.response(true).await.unwrap().status, 201);
            assert_eq!(first.request(put).await.status, 200);
        },
    );
}

#[test]
fn connections_are_limited() {
    with_server(
        ListenerOptions { connections_max: 1, ..ListenerOptions::default() },
        |server| async move {
            let mut first = server.connect().await;
            assert_eq!(
                first.request("GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await.status,
                200
            );
            let refused = server.request("PUT", "/v1/kv/a", &[], "v").await;
            assert_eq!(refused.problem(), (503, "overloaded".to_owned(), Some("not-applied")));
            assert_eq!(
                (refused.header("retry-after"), refused.header("connection")),
                (Some("1"), Some("close"))
            );
            let mut silent = server.connect().await;
            assert_eq!(silent.response(true).await.unwrap().status, 503);
            assert!(silent.is_closed().await);
            let metrics = first.request("GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
            assert!(metrics.text().contains("\nflotilla_http_connections_refused_total 2\n"));
            assert!(metrics.text().contains("\nflotilla_http_connections 1\n"));
            assert_eq!(*server.node.seen.borrow(), []);
        },
    );
}

#[test]
fn liveness_and_metrics_are_served_over_the_connection_limit() {
    let options = ListenerOptions { connections_max: 1, ..ListenerOptions::default() };
    with_server(options, |server| async move {
        let mut silent = Vec::new();
        for _ in 0..100 {
            silent.push(server.connect().await);
        }
        for (start, status) in
            [("GET /livez", 200), ("HEAD /livez", 200), ("GET /metrics", 200), ("GET /readyz", 503)]
        {
            let rest = "HTTP/1.1\r\nHost: localhost\r\n\r\n";
            let mut client = server.connect().await;
            let response = client.request(&format!("{start} {rest}GET /v1/kv/a {rest}")).await;
            assert_eq!(response.status, status, "{start}");
            assert!(client.is_closed().await, "a second request is not served");
        }
    });
}

#[test]
fn long_head_needs_memory_for_its_buffer() {
    let options = ListenerOptions {
        unread: UnreadReplies::new(&Pools::uniform(100 << 10)),
        ..ListenerOptions::default()
    };
    with_server(options, async |server| {
        let start = "GET /livez HTTP/1.1\r\nHost: localhost\r\nX: ";
        let head = |bytes: usize| start.to_owned() + &"x".repeat(bytes - start.len());
        let mut first = server.connect().await;
        assert_eq!(first.request(&(head(40_000) + "\r\n\r\n")).await.status, 200);
        let mut second = server.connect().await;
        assert_eq!(second.request(&(head(13_000) + "\r\n\r\n")).await.status, 200);
        let large = server.request("PUT", "/v1/kv/a", &[], &"v".repeat(1 << 20)).await;
        assert_eq!(large.status, 201, "a body needs no large buffer");
        let refused = second.request(&head(16 << 10)).await;
        assert_eq!(refused.problem(), (503, "overloaded".to_owned(), Some("not-applied")));
    });
}
