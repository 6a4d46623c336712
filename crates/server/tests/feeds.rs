//! Watches, backups and restores on a real node: formats, statuses and rights. The simulation tests
//! the protocols.

use crate::servers::{Server, config, on_one_thread, start};
use flotilla_client::{Client, Method, Request, ResponseStream};
use flotilla_types::ByteSize;
use std::time::Duration;

pub(crate) struct Events {
    stream: ResponseStream,
    text: String,
    pub(crate) id: String,
}

impl Events {
    pub(crate) async fn open(server: &Server, query: &str, token: Option<&str>) -> Events {
        let mut request = Request::new(Method::GET, format!("/v1/watch?{query}")).endless();
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let stream = Client::new(vec![server.started.http.into()], Duration::from_secs(30))
            .stream(&request)
            .await
            .expect("a stream");
        Events { stream, text: String::new(), id: String::new() }
    }

    /// Each line is the start of an event and its data. Progress is skipped.
    pub(crate) async fn expect(&mut self, lines: &str) {
        for line in lines.lines() {
            let event =
                tokio::time::timeout(Duration::from_secs(30), self.next()).await.expect(line);
            assert!(event.starts_with(line.trim()), "{event} instead of {line}");
        }
    }

    pub(crate) async fn next(&mut self) -> String {
        loop {
            let Some(end) = self.text.find("\n\n") else {
                let Some(part) = self.stream.next().await.expect("no abort") else {
                    return "end".to_owned();
                };
                self.text += std::str::from_utf8(&part).expect("text");
                continue;
            };
            let event: String = self.text.drain(..end + 2).collect();
            let fields: Vec<&str> =
                event.lines().filter_map(|line| Some(line.split_once(": ")?.1)).collect();
            fields[2].clone_into(&mut self.id);
            if fields[0] != "progress" {
                return format!("{} {}", fields[0], fields[1]);
            }
        }
    }
}

#[test]
fn watch_lists_follows_and_resumes_after_a_restart() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        server.put("a", "1").await;
        let mut events = Events::open(&server, "prefix=a&initial=true", None).await;
        events.expect("reset\nput {\"key\":\"a\",\"value\":\"1\",\"version\":1}\nsynced").await;
        let old = events.id.clone();
        server.ask("DELETE", "/v1/kv/a", "").await;
        server.put("a?ttl=1ms", "2").await;
        events.expect("delete {\"key\":\"a\",\"version\":2}\nput\nexpire").await;
        Events::open(&server, &format!("prefix=a&from={old}"), None)
            .await
            .expect("delete\nput\nexpire")
            .await;
        assert_eq!(server.ask("GET", &format!("/v1/watch?prefix=b&from={old}"), "").await.0, 410);
        server.stop().await;
        events.expect("end").await;

        let server = start(config(directory.path(), |_| ())).await.expect("a restart");
        server.put("a", "3").await;
        Events::open(&server, &format!("prefix=a&from={}", events.id), None)
            .await
            .expect("put {\"key\":\"a\",\"value\":\"3\"")
            .await;
        Events::open(&server, &format!("prefix=a&from={old}&initial=true"), None)
            .await
            .expect("reset\nput\nsynced")
            .await;
        server.ask_until(410, "HEAD", &format!("/v1/watch?prefix=a&from={old}"), "").await;
        server.stop().await;
    });
}

#[test]
fn id_of_a_quiet_shard_outlasts_the_history_of_a_busy_one() {
    on_one_thread(async |directory| {
        let config = config(directory.path(), |settings| {
            settings.watch_history_bytes = Some(ByteSize(1 << 20));
            settings.value_bytes_max = Some(ByteSize(256 << 10));
        });
        let server = start(config).await.expect("a start");
        let mut paths = Vec::new();
        for key in ["quiet", "busy"] {
            let mut events = Events::open(&server, &format!("key={key}"), None).await;
            server.put(key, "1").await;
            events.expect("put").await;
            paths.push(format!("/v1/watch?key={key}&from={}", events.id));
        }
        for _ in 0..8 {
            server.put("busy", &"x".repeat(256 << 10)).await;
        }
        server.ask_until(410, "HEAD", &paths[1], "").await;
        assert_eq!(server.ask("HEAD", &paths[0], "").await.0, 200);
        server.stop().await;
    });
}

#[test]
fn foreign_damaged_future_and_undone_ids_get_410() {
    on_one_thread(async |directory| {
        let start_in = async |name| {
            start(config(&directory.path().join(name), |_| ())).await.expect("a start")
        };
        start_in("new").await.stop().await;
        assert!(
            std::process::Command::new("cp")
                .args(["-a", "new", "old"])
                .current_dir(&directory)
                .status()
                .expect("cp runs")
                .success()
        );
        let server = start_in("new").await;
        let mut events = Events::open(&server, "key=a", None).await;
        server.put("a", "1").await;
        events.expect("put").await;
        let mut list = Events::open(&server, "key=a&initial=true", None).await;
        list.expect("reset\nput\nsynced").await;
        let path = format!("/v1/watch?key=a&from={}", events.id);
        assert_eq!(
            (
                server.ask("HEAD", &path, "").await.0,
                server.ask("HEAD", &path[..path.len() - 2], "").await.0
            ),
            (200, 410)
        );
        server.stop().await;
        for name in ["old", "other"] {
            let server = start_in(name).await;
            server.ask_until(410, "HEAD", &path, "").await;
            server.put("a", "another change at the same position").await;
            server.ask_until(410, "HEAD", &path, "").await;
            Events::open(&server, &format!("key=a&initial=true&from={}", list.id), None)
                .await
                .expect("reset")
                .await;
            server.stop().await;

            let server = start_in(name).await;
            server.ask_until(410, "HEAD", &path, "").await;
            server.stop().await;
        }
    });
}

#[test]
fn each_write_of_a_transaction_is_an_event() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let mut events = Events::open(&server, "keys_only=true", None).await;
        let body = r#"{"then": [{"put":{"key":"{o}z","value":""}}, {"delete":{"key":"{o}z"}},
            {"put":{"key":"{o}a","value":""}}]}"#;
        server.ask("POST", "/v1/txn", body).await;
        events
            .expect(
                "put {\"key\":\"{o}z\",\"version\":1}\ndelete \
                 {\"key\":\"{o}z\",\"version\":2}\nput {\"key\":\"{o}a\"",
            )
            .await;
        server.stop().await;
    });
}

#[test]
fn blocking_get_responds_at_the_change() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        server.put("a", "1").await;
        let change = async {
            while !server.ask("GET", "/metrics", "").await.1.contains("flotilla_watch_requests 1") {
            }
            server.put("a", "2").await;
        };
        let both = async {
            tokio::join!(
                server.send("GET", "/v1/kv/a?wait=10m", &["If-None-Match: \"1\""], ""),
                change
            )
        };
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(30), both).await.expect("a response").0.text(),
            "2"
        );
        server.stop().await;
    });
}

#[test]
fn blocking_get_ends_when_its_client_closes() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        server.put("a", "1").await;
        let mut socket =
            tokio::net::TcpStream::connect(server.url()[0].trim_start_matches("http://"))
                .await
                .expect("a connection");
        socket
            .write_all(b"GET /v1/kv/b?wait=10m HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .await
            .expect("a write");
        socket.shutdown().await.expect("a shutdown");
        let mut response = String::new();
        tokio::time::timeout(Duration::from_secs(30), socket.read_to_string(&mut response))
            .await
            .expect("an end")
            .expect("text");
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
        server.stop().await;
    });
}

#[test]
fn rights_apply_until_the_end_of_a_stream() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let token = server.create_user("shop").await;
        for (method, path) in [
            ("HEAD", "/v1/watch?prefix=r"),
            ("HEAD", "/v1/watch?key=w/1"),
            ("GET", "/v1/backup"),
            ("POST", "/v1/backup"),
            ("POST", "/v1/restore"),
        ] {
            assert_eq!(
                server
                    .send(method, path, &[&format!("Authorization: Bearer {token}")], "")
                    .await
                    .status,
                403,
                "{path}"
            );
        }
        let mut events = Events::open(&server, "prefix=r/", Some(&token)).await;
        server.ask_until(200, "DELETE", "/v1/users/shop", "").await;
        server.put("r/1", "secret").await;
        events.expect("end").await;
        server.stop().await;
    });
}

#[test]
fn interrupted_restore_serves_no_client_and_continues_after_a_restart() {
    on_one_thread(async |directory| {
        let source =
            start(config(&directory.path().join("source"), |_| ())).await.expect("a start");
        for key in ["a", "b?ttl=1h", "c"] {
            source.put(key, &"x".repeat(300_000)).await;
        }
        let (backup, keys) = (
            source.send("GET", "/v1/backup", &[], "").await.body,
            source.ask("GET", "/v1/kv", "").await,
        );
        assert_eq!(source.ask("POST", "/v1/backup?restore_point_ms=0", "").await.0, 200);
        assert!(
            !source
                .ask("GET", "/metrics", "")
                .await
                .1
                .contains("flotilla_last_backup_timestamp_seconds 0")
        );
        assert_eq!(
            source.ask("POST", "/v1/backup?restore_point_ms=99999999999999", "").await.0,
            400
        );
        let ahead = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_secs() + 500;
        assert_eq!(
            source.ask("POST", &format!("/v1/backup?restore_point_ms={ahead}000"), "").await.0,
            200
        );
        assert!(
            !source
                .ask("GET", "/metrics", "")
                .await
                .1
                .contains(&format!("flotilla_last_backup_timestamp_seconds {ahead}"))
        );
        assert_eq!(
            source.send("POST", "/v1/restore", &[], &backup).await.problem(),
            (409, "not_empty".to_owned(), Some("not-applied"))
        );
        source.put("d", "it stays open").await;
        source.stop().await;

        let start_target = async || {
            start(config(&directory.path().join("target"), |settings| {
                settings.shards = Some(2);
                settings.value_bytes_max = Some(ByteSize(1_000));
            }))
            .await
            .expect("a start")
        };
        let target = start_target().await;
        assert_eq!(
            target.send("POST", "/v1/restore", &[], &backup[..700_000]).await.problem(),
            (400, "bad_backup".to_owned(), Some("unknown"))
        );
        target.stop().await;
        let target = start_target().await;
        for (method, path) in [
            ("PUT", "kv/a"),
            ("GET", "kv/a"),
            ("GET", "kv/a?consistency=stale"),
            ("GET", "kv"),
            ("GET", "watch"),
            ("GET", "backup"),
        ] {
            assert_eq!(
                target.send(method, &format!("/v1/{path}"), &[], "").await.problem().1,
                "restoring",
                "{path}"
            );
        }
        let reported = async {
            while !target
                .ask("GET", "/v1/cluster", "")
                .await
                .1
                .contains("until the restore is complete")
            {}
        };
        tokio::time::timeout(Duration::from_secs(30), reported).await.expect("the status shows it");
        assert_eq!(target.send("POST", "/v1/restore", &[], &backup).await.json()["keys"], 3);
        assert_eq!(target.ask("GET", "/v1/kv", "").await, keys);
        let retry = target.send("PUT", "/v1/kv/a", &["Idempotency-Key: 1"], "").await;
        assert_eq!(retry.problem().1, "restoring");
        assert!(retry.header("retry-after").is_some_and(|seconds| seconds.len() == 3));
        assert!(
            target.send("PUT", "/v1/kv/a", &[], "").await.json()["version"].as_u64()
                > Some(1 << 50)
        );
        assert_eq!(target.send("POST", "/v1/restore", &[], &backup).await.status, 409);
        target.stop().await;
    });
}

#[test]
fn small_node_runs_two_backups_beside_a_restore() {
    on_one_thread(async |directory| {
        let mut config = config(directory.path(), |_| ());
        config.limits.memory.request_bytes = 17 << 20;
        config.limits.memory.reply_bytes = 17 << 20;
        let server = start(config).await.expect("a start");
        server.put("a", &"x".repeat(200_000)).await;
        let backup = server.send("GET", "/v1/backup", &[], "").await.body;
        let client = Client::new(vec![server.started.http.into()], Duration::from_secs(30));
        let request = Request::new(Method::GET, "/v1/backup?bytes_per_second=1000").endless();
        let slow = [client.stream(&request).await, client.stream(&request).await];
        assert!(slow.iter().all(Result::is_ok));
        assert_eq!(server.ask("HEAD", "/v1/backup", "").await.0, 503);
        // The block has its memory before the restore finds that the cluster is not empty.
        assert_eq!(server.send("POST", "/v1/restore", &[], &backup).await.status, 409);
        assert_eq!(server.ask("GET", "/v1/kv", "").await.0, 200);
        drop((slow, client));
        server.ask_until(200, "HEAD", "/v1/backup", "").await;
        server.stop().await;
    });
}

#[test]
fn event_has_no_character_that_clients_take_for_a_line_end() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        server.put("a", "Å€\u{85}\u{2028}\u{2029}").await;
        let mut events = Events::open(&server, "initial=true", None).await;
        events.expect("reset").await;
        events.expect(r#"put {"key":"a","value":"Å€\u0085\u2028\u2029""#).await;
        server.stop().await;
    });
}
