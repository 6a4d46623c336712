//! `POST /v1/txn` on a real node. The simulation tests the protocol.

use crate::servers::{Server, config, on_one_thread, start};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(crate) async fn send(server: &Server, headers: &[&str], body: &Value) -> (u16, Value) {
    let response = server.send("POST", "/v1/txn", headers, body.to_string()).await;
    (response.status, serde_json::from_slice(&response.body).expect("JSON"))
}

pub(crate) fn put(key: &str, value: &str) -> Value {
    json!({"put": {"key": key, "value": value}})
}

#[test]
fn retry_gets_the_first_response_after_a_restart() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        // The keys are in different shards, and the prepared transaction needs several rows.
        let large = "x".repeat(200_000);
        let body = json!({"if": [{"key": "a", "version": 0}], "then": [put("a",
            &large), put("b", "2"), {"get": {"key": "b"}}]});
        let first = send(&server, &["Idempotency-Key: 1"], &body).await;
        assert_eq!((first.0, &first.1["results"][2]["value"]), (200, &json!("2")), "{first:?}");
        server.stop().await;

        let server = start(config(directory.path(), |_| ())).await.expect("a restart");
        assert_eq!(send(&server, &["Idempotency-Key: 1"], &body).await, first);
        assert_eq!(
            send(&server, &[], &body).await,
            (200, json!({"succeeded": false, "results": []}))
        );
        let other = json!({"then": [put("b", "3"), {"get": {"key": "a"}}]});
        assert_eq!(send(&server, &["Idempotency-Key: 1"], &other).await.0, 422);
        assert_eq!(send(&server, &["Idempotency-Key: 2"], &other).await.0, 413);
        assert_eq!((server.read("a").await, server.read("b").await), (large, "2".to_owned()));
        server.stop().await;
    });
}

#[test]
fn retry_does_not_revive_an_expired_key() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let put = async || {
            server.send("PUT", "/v1/kv/a?ttl=100ms", &["Idempotency-Key: 1"], "").await.json()
                ["version"]
                .as_u64()
        };
        let version = put().await.expect("it is written");
        server.ask_until(404, "GET", "/v1/kv/a", "").await;
        assert_eq!((put().await, server.ask("GET", "/v1/kv/a", "").await.0), (Some(version), 404));
        server.stop().await;
    });
}

/// The version of a lock is its fencing token.
#[test]
fn holder_of_an_expired_lock_cannot_write() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let lock = async |ttl: &str| {
            server
                .send("PUT", &format!("/v1/kv/lock?ttl={ttl}"), &["If-None-Match: *"], "")
                .await
                .json()["version"]
                .clone()
        };
        let write = async |token: &Value, value| {
            send(
                &server,
                &[],
                &json!({"if": [{"key": "lock", "version": token}], "then": [put("data", value)]}),
            )
            .await
            .1["succeeded"]
                .clone()
        };
        let old = lock("100ms").await;
        server.ask_until(404, "GET", "/v1/kv/lock", "").await;
        assert_eq!(write(&old, "late").await, false);
        let new = lock("1h").await;
        assert_eq!([write(&new, "new").await, write(&old, "late").await], [true, false]);
        assert_eq!(server.read("data").await, "new");
        server.stop().await;
    });
}

#[test]
fn rights_and_limits_apply_to_conditions_and_both_branches() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let header = format!("Authorization: Bearer {}", server.create_user("shop").await);
        for (body, status) in [
            (
                json!({"if": [{"key": "w/1", "exists": false},
                    {"key": "r/1", "value": ""}], "else": [put("w/1", "")]}),
                200,
            ),
            (json!({}), 200),
            (json!({"then": [put("r/1", "")]}), 403),
            (json!({"else": [{"get": {"key": "w/1"}}]}), 403),
            (json!({"if": [{"key": "w/1", "value": ""}]}), 403),
            (json!({"if": [{"key": "other", "exists": true}]}), 403),
            (json!({"if": [{"key": "r/1"}]}), 400),
            (json!({"then": [{"delete": {"key": "w/1", "if_version": 1}}]}), 400),
            (json!({"then": vec![put("w/1", ""); 10_000]}), 200),
            (json!({"then": vec![put("w/1", ""); 10_000], "else": [put("w/1", "")]}), 413),
        ] {
            assert_eq!(
                send(&server, &[&header], &body).await.0,
                status,
                "{:.200}",
                body.to_string()
            );
        }
        server.stop().await;
    });
}

#[test]
fn slow_readers_do_not_block_small_transactions() {
    on_one_thread(async |directory| {
        let mut config = config(directory.path(), |_| ());
        config.limits.memory.request_bytes = 3 << 20;
        config.limits.memory.reply_bytes = 3 << 20;
        let server = start(config).await.expect("a start");
        server.put("large", &"\0".repeat(2 << 20)).await;
        let swap = json!({
            "if": [{"key": "a", "version": 0}],
            "then": [put("a", "1")],
            "else": [{"get": {"key": "a"}}],
        });
        let mut readers = Vec::new();
        for target in ["watch?key=large&initial=true", "kv?prefix=large"] {
            let mut reader = TcpStream::connect(server.started.http).await.expect("a connection");
            let request = format!("GET /v1/{target} HTTP/1.0\r\n\r\n");
            reader.write_all(request.as_bytes()).await.expect("a write");
            reader.read_exact(&mut [0; 2_000]).await.expect("the start of the value");
            readers.push(reader);
            assert_eq!(send(&server, &[], &swap).await.0, 200, "{target}");
        }
        assert_eq!(server.ask("GET", "/v1/kv?prefix=large", "").await.0, 503);
        drop(readers);
        server.stop().await;
    });
}
