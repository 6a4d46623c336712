//! A user of database 1 neither reads, changes nor notices the keys of database 0.

use super::{Client, example, start_with};
use crate::servers::{Server, on_one_thread};
use flotilla_commands::{Command, Flags};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

/// No request of the user has this word, so no reply may.
const SECRET: &str = "secret";
const LIBRARY: &str = "#!lua name=l\nredis.register_function('f', function() return 1 end)";

/// Returns the token. The examples of commands use the key `1`.
async fn prepare(server: &Server) -> String {
    for key in ["1", SECRET] {
        server.put(key, SECRET).await;
    }
    server.ask_until(200, "PUT", "/v1/databases/0?bytes_max=1GiB", "").await;
    let user = r#"{"name": "shop", "read": [""], "write": [""], "databases": [1]}"#;
    let created: Value =
        serde_json::from_str(&server.ask_until(200, "POST", "/v1/users", user).await)
            .expect("JSON");
    created["token"].as_str().expect("a token").to_owned()
}

async fn log_in(address: SocketAddr, token: &str, database: u8) -> Client {
    let mut client = Client::open(address).await;
    client.expect(&format!("HELLO 3 AUTH shop {token} -> %\nSELECT {database} -> +OK")).await;
    client
}

#[test]
fn no_command_reaches_another_database() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let token = prepare(&server).await;
        let before = server.ask("GET", "/v1/kv", "").await;
        for command in Command::all().filter(|command| !command.has(Flags::CONTAINER)) {
            let line = example(command);
            let uses_keys =
                command.has(Flags::READ_ONLY | Flags::WRITE) && !line.starts_with("function");
            let in_script =
                format!("EVAL redis.call('SELECT',0);return(redis.call(unpack(ARGV))) 0 {line}");
            for (database, line) in [(0, line), (1, in_script)] {
                let reply = log_in(address, &token, database).await.ask(&line).await;
                let is_refused = reply.starts_with('-') && !reply.contains("WRONGTYPE");
                assert!(is_refused || !uses_keys, "{line}: {reply}");
                assert!(!reply.contains(SECRET) && !reply.contains("db0"), "{line}: {reply}");
            }
        }
        let script = "SET 1 own -> +OK
                      MOVE 1 0 -> -NOPERM
                      COPY 1 1 DB 0 REPLACE -> -NOPERM
                      FLUSHALL -> -NOPERM
                      MULTI -> +OK
                      SELECT 0 -> +QUEUED
                      DEL 1 -> -NOPERM
                      EXEC -> -EXECABORT
                      FLUSHDB -> +OK";
        log_in(address, &token, 1).await.expect(script).await;
        assert_eq!(server.ask("GET", "/v1/kv", "").await, before);
        server.stop().await;
    });
}

#[test]
fn no_route_reaches_another_database() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let header = format!("authorization: Bearer {}", prepare(&server).await);
        let before = server.ask("GET", "/v1/kv", "").await;
        let index = r#"{"prefix":"s","fields":{"t":"tag"}}"#;
        server.ask("PUT", &format!("/v1/indexes/{SECRET}"), index).await;
        let reported = async {
            while !server.ask("GET", "/v1/cluster", "").await.1.contains(SECRET) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), reported).await.expect("it is in the status");
        let document: Value =
            serde_json::from_str(&server.ask("GET", "/openapi.json", "").await.1).unwrap();
        for (template, item) in document["paths"].as_object().unwrap() {
            let path = Vec::from_iter(
                template.split('/').map(|part| if part.starts_with('{') { "1" } else { part }),
            )
            .join("/");
            let body = match &*path {
                "/v1/txn" => r#"{"then": [{"get": {"key": "1"}}]}"#,
                "/v1/batch" => r#"{"ops": [{"get": {"key": "1"}}, {"delete": {"key": "1"}}]}"#,
                _ => "",
            };
            for method in ["get", "put", "post", "delete"]
                .into_iter()
                .filter(|method| path.starts_with("/v1") && item.get(method).is_some())
            {
                let query = if path == "/v1/kv" { "?prefix=s" } else { "" };
                let response = server
                    .send(&method.to_uppercase(), &format!("{path}{query}"), &[&header], body)
                    .await;
                let text = String::from_utf8_lossy(&response.body);
                let is_shared = path.starts_with("/v1/functions")
                    || ["/v1/cluster", "/v1/stats", "/v1/locate/1", "/v1/rights"].contains(&&*path);
                assert!(
                    is_shared || text.contains("forbidden") || text.trim() == "[]",
                    "{method} {path}: {text}"
                );
                assert!(!text.contains(SECRET), "{method} {path}: {text}");
            }
        }
        let metrics = server.send("GET", "/metrics", &[&header], "").await.body;
        assert!(!String::from_utf8_lossy(&metrics).contains("db=\"0\""));
        assert_eq!(server.send("PUT", "/v1/kv/1?db=1", &[&header], "own").await.status, 201);
        assert!(server.send("PUT", "/v1/functions/l", &[&header], LIBRARY).await.status < 300);
        Client::open(address).await.expect("FCALL f 0 -> -ERR Function not found").await;
        assert_eq!(server.ask("GET", "/v1/kv", "").await, before);
        server.stop().await;
    });
}

#[test]
fn events_and_invalidations_follow_the_rights_and_an_update_keeps_the_token() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(1)).await;
        let token = prepare(&server).await;
        let mut reader = log_in(address, &token, 1).await;
        reader.expect("PSUBSCRIBE __keyspace* -> >3").await;
        let mut cache = log_in(address, &token, 1).await;
        cache.expect("CLIENT TRACKING ON BCAST -> +OK").await;
        Client::open(address)
            .await
            .expect("SET secret 2 -> +OK\nFLUSHDB -> +OK\nSELECT 1 -> +OK\nSET own 1 -> +OK")
            .await;
        assert!(reader.receive().await.ends_with("__keyspace@1__:own set"));
        cache.receives(&[">2 invalidate own"]).await;

        let rights = r#"{"read": [""], "databases": [0]}"#;
        server.ask_until(200, "POST", "/v1/users/shop/rights", rights).await;
        log_in(address, &token, 0)
            .await
            .expect("DBSIZE -> :0\nSELECT 1 -> +OK\nGET own -> -NOPERM")
            .await;
        Client::open(address).await.expect("SELECT 1 -> +OK\nSET secret 1 -> +OK").await;
        assert_eq!(cache.reply().await, "closed");
        server.stop().await;
    });
}
