//! Tests that plain requests get the same responses as with hyper.

use super::client::with_limits;
use flotilla_gateway::AdmissionLimits;
use flotilla_listener::ListenerOptions;
use flotilla_protocol::request::Request;
use flotilla_types::Pools;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The effects of some connections.
#[derive(Debug, Default, PartialEq)]
struct Effects {
    /// For each connection, all bytes that the client receives, without dates.
    responses: Vec<String>,
    /// The requests that reached the node.
    requests: Vec<Request>,
    metrics: Vec<String>,
}

/// Sends each text on a new connection.
fn send_all(limits: AdmissionLimits, texts: impl Iterator<Item = String>) -> Effects {
    let mut effects = Effects::default();
    let options = ListenerOptions {
        value_bytes_max: 20_000,
        host_names: vec!["kv.example".to_owned()],
        ..ListenerOptions::default()
    };
    with_limits(limits, options, |server| {
        let effects = &mut effects;
        async move {
            for text in texts {
                let (mut client, mut received) = (server.connect().await, Vec::new());
                client.send(text.as_bytes()).await;
                client.0.shutdown().await.unwrap();
                client.0.read_to_end(&mut received).await.unwrap();
                let received = String::from_utf8(received).unwrap();
                effects.responses.push(
                    received
                        .split_inclusive('\n')
                        .filter(|line| !line.starts_with("date: "))
                        .collect(),
                );
            }
            effects.requests = server.node.seen.take();
            let metrics = server.get("/metrics").await;
            let is_count =
                |line: &&str| line.starts_with("flotilla_http_re") && !line.contains("duration");
            effects.metrics = metrics.text().lines().filter(is_count).map(str::to_owned).collect();
        }
    });
    effects
}

#[test]
fn responses_do_not_depend_on_hyper() {
    let request = |method: &str, key: &str, headers: &str| {
        format!("{method} /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")
    };
    let (get, delete) =
        (|key: &str| request("GET", key, ""), |key: &str| request("DELETE", key, ""));
    let put = |key: &str, value: &str| {
        request("PUT", key, &format!("Content-Length: {}\r\n", value.len())) + value
    };
    let pipeline = |requests: &[String]| requests.concat();
    let mut texts = vec![
        put("a", "one"),
        pipeline(&[
            put("a", "HTTP/1.1 431 x\r\n\r\n"),
            get("a"),
            delete("a"),
            get("a"),
            delete("a"),
            put("a", ""),
        ]),
        pipeline(&[
            get("a"),
            request("HEAD", "a", ""),
            get("a"),
            request("GET", "a?consistency=stale", ""),
            get("a"),
        ]),
        // Keys
        pipeline(&[
            put("b%2F%00%ff", "v"),
            get("b/%00%FF"),
            get("b:@!$&'()*+,;=~_-./../"),
            get("{b}"),
            get("a%2"),
            get(""),
        ]),
        pipeline(&[
            get(&"k".repeat(4096)),
            get(&"k".repeat(4097)),
            get(&"k".repeat(70_000)),
            get("a"),
        ]),
        // Long values
        put("long", &"x".repeat(20_000)),
        pipeline(&[get("long"), put("a", &"x".repeat(7_000)), get("a"), get("long")]),
        // The connection ends after a body that is not read.
        pipeline(&[put("a%zz", "v"), get("a")]),
        pipeline(&[put("a", &"x".repeat(20_001)), get("a")]),
        pipeline(&[request("GET", "a", "Content-Length: 1\r\n"), "x".to_owned(), get("a")]),
        // Connections
        pipeline(&[
            request("GET", "a", "Connection: keep-alive\r\n"),
            request("GET", "a", "Connection: close\r\n"),
            get("a"),
        ]),
        pipeline(&[get("a"), get("a").replace("HTTP/1.1", "HTTP/1.0"), get("a")]),
        pipeline(&[put("a", "v"), "\r\n".to_owned(), get("a")]),
        pipeline(&vec![get("a"); 40]),
        // Invalid and incomplete requests
        pipeline(&[get("a"), get("a b"), get("a")]),
        pipeline(&[get("a"), get("a").replace("\r\n\r\n", "\r\n")]),
        pipeline(&[get("a"), put("a", "v").replace("Length: 1", "Length: 2")]),
        pipeline(&[get("a"), request("PUT", "a", "Content-Length: x\r\n"), get("a")]),
    ];
    for host in
        ["kv.example:7070", "evil.example", "127.0.0.1", "a b", "", "localhost\r\nHost: localhost"]
    {
        texts.push(pipeline(&[
            get("a"),
            get("a").replace("localhost", host),
            put("a", "v").replace("localhost", host),
            get("a"),
        ]));
    }
    for reason in [
        "no-quorum",
        "timeout",
        "overloaded",
        "disk-full",
        "damaged",
        "shutting-down",
        "forbidden",
        "too-large",
    ] {
        let key = format!("fail-{reason}");
        texts.push(pipeline(&[get(&key), put(&key, "v"), delete(&key), get("a")]));
    }
    for limits in [(1_000, 256 << 20), (0, 256 << 20), (1_000, 2)] {
        let limits =
            AdmissionLimits { requests_max: limits.0, pools: Pools::uniform(limits.1 / 2) };
        let plain = send_all(limits.clone(), texts.iter().cloned());
        // hyper gets requests with other headers.
        let other = send_all(
            limits,
            texts.iter().map(|text| text.replace(" HTTP/1.1\r\n", " HTTP/1.1\r\nX: 1\r\n")),
        );
        for ((text, plain), other) in texts.iter().zip(&plain.responses).zip(&other.responses) {
            assert!(plain.starts_with("HTTP/1.1 "), "{text}");
            assert_eq!(plain, other, "{text}");
        }
        assert_eq!(plain, other);
    }
}
