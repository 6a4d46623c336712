//! Databases and collections in the HTTP API, the commands, exports and backups.

use super::redis::Redis;
use super::{Cluster, WAIT_MAX, block_on, flotilla};
use flotilla_client::{Method, Request};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

fn send(cluster: &Cluster, request: &Request) -> Value {
    let response = block_on(cluster.client().with_timeout(WAIT_MAX).send(request));
    serde_json::from_slice(&response.expect("a response").body).expect("JSON")
}

fn get(cluster: &Cluster, path: &str) -> Value {
    send(cluster, &Request::new(Method::GET, path))
}

fn batch_of(put: &Value) -> Request {
    Request::new(Method::POST, "/v1/batch").body(json!({"ops": [{"put": put}]}).to_string())
}

/// The result of a put with these changes, or the error of its batch.
fn put(cluster: &Cluster, changes: Value) -> Value {
    let mut put = json!({"key": "k", "type": "list", "items": [{"value": "a"}]});
    for (name, value) in changes.as_object().expect("an object") {
        put[name] = value.clone();
    }
    let response = send(cluster, &batch_of(&put));
    response.pointer("/results/0").unwrap_or(&response).clone()
}

#[test]
fn databases_are_separate_in_every_command() {
    let cluster = Cluster::small();
    let in_3 = |arguments: &[&str]| cluster.succeed(&[arguments, &["--db", "3"]].concat());
    cluster.succeed(&["put", "a", "zero"]);
    in_3(&["put", "a", "1"]);
    assert_eq!(in_3(&["incr", "a"]), "2\n");
    in_3(&["txn", r#"{"if":[{"key":"a","value":"2"}],"then":[{"put":{"key":"b","value":"x"}}]}"#]);
    assert_eq!(in_3(&["scan"]), "a\t2\nb\tx\n");
    assert_eq!(in_3(&["get", "a", "--wait", "1s"]), "2");
    let page = get(&cluster, "/v1/kv?db=3&limit=1");
    let next = format!("/v1/kv?cursor={}", page["cursor"].as_str().expect("a cursor"));
    assert_eq!(get(&cluster, &next)["items"][0]["key"], "b");
    assert_eq!(get(&cluster, &format!("{next}&db=0"))["code"], "bad_parameter");
    assert_eq!(get(&cluster, "/v1/kv?db=16")["code"], "bad_parameter");

    in_3(&["export", "three"]);
    cluster.succeed(&["import", "three", "--db", "4"]);
    assert_eq!(cluster.succeed(&["scan", "--db", "4"]), in_3(&["scan"]));
    cluster.succeed(&["export", "all"]);
    assert!(cluster.run(&["import", "all", "--db", "5"]).2.contains("merge several databases"));

    assert_eq!(in_3(&["del", "b"]), "deleted\n");
    assert_eq!(send(&cluster, &Request::new(Method::DELETE, "/v1/kv?db=3&start=a"))["deleted"], 1);
    assert_eq!(cluster.succeed(&["scan"]), "a\tzero\n");
}

#[test]
fn put_of_items_is_atomic_and_conditional() {
    let cluster = Cluster::small();
    let created = put(&cluster, json!({"ttl": "1h", "if_version": 0}));
    assert_eq!(created["status"], 201, "{created}");
    let append = json!({"append": true, "if_version": created["version"]});
    let version = &put(&cluster, append.clone())["version"];
    let repeated = put(&cluster, append);
    assert_eq!((&repeated["status"], &repeated["version"]), (&json!(412), version));
    let entry = json!({"id": "1-1", "fields": [{"field": "f", "value": "v"}]});
    let members = json!([{"member": "m"}]);
    for (changes, code) in [
        (json!({"append": true}), "bad_body"),
        (json!({"value": "v"}), "bad_body"),
        (json!({"type": "set"}), "bad_body"),
        (json!({"type": "stream", "items": [entry, entry]}), "bad_body"),
        (json!({"items": [{"value": "v".repeat((8 << 20) + 1)}]}), "too_large"),
        (json!({"type":"set", "items":members, "append":true, "if_version":version}), "wrong_type"),
    ] {
        assert_eq!(put(&cluster, changes)["code"], code);
    }
    let item = &get(&cluster, "/v1/kv")["items"][0];
    assert!(item["version"] == *version && item["expires_at_ms"].is_u64(), "{item}");
    assert_eq!(cluster.succeed(&["get", "k"]), "{\"value\":\"a\"}\n".repeat(2));
    assert_eq!(cluster.succeed(&["get", "k", "--json"]), cluster.succeed(&["scan", "--json"]));
    assert_eq!(cluster.succeed(&["scan"]), "k\t(list, length 2)\n");
    assert!(cluster.run(&["incr", "k"]).2.contains("wrong_type"));
    let read = cluster.succeed(&["txn", r#"{"then":[{"get":{"key":"k"}}]}"#]);
    assert!(read.contains(r#""type":"list","length":2,"items":[{"#), "{read}");

    let version = &put(&cluster, json!({"type": "set", "items": members}))["version"];
    let same = json!({"type": "set", "items": members, "append": true, "if_version": version});
    assert_eq!(put(&cluster, same), json!({"status": 200, "version": version}));
    assert_eq!(put(&cluster, json!({"type": "set", "items": members}))["status"], 200);
    assert_eq!(put(&cluster, json!({"expires_at_ms": 1}))["expired"], true);
    assert_eq!(cluster.run(&["get", "k"]).0, 3);
}

#[test]
fn items_need_the_rights_of_their_key() {
    let cluster = Cluster::small();
    let user = r#"{"name":"writer","write":["own/"]}"#;
    let user = send(&cluster, &Request::new(Method::POST, "/v1/users").body(user));
    let header = format!("Bearer {}", user["token"].as_str().expect("a token"));
    for (key, append, status) in
        [("other", false, 403), ("own/a", true, 403), ("own/a", false, 201)]
    {
        let items = json!([{"value": "a"}]);
        let put = json!({"key":key, "type":"list", "items":items, "append":append, "if_version":0});
        let response = send(&cluster, &batch_of(&put).header("authorization", &header));
        assert_eq!(response["results"][0]["status"], status, "{response}");
    }
}

#[test]
fn watch_shows_collections_of_its_database() {
    let cluster = Cluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    block_on(async {
        let request = Request::new(Method::GET, "/v1/watch?db=2");
        let mut stream =
            cluster.client().with_timeout(WAIT_MAX).stream(&request).await.expect("200");
        for line in ["SET other 1", "SELECT 2", "HSET h f v", "DEL h"] {
            redis.run(line);
        }
        let mut events = String::new();
        while !events.contains("event: delete") {
            events +=
                &String::from_utf8_lossy(&stream.next().await.expect("events").expect("more"));
        }
        let put = r#"{"key":"h","type":"hash","length":1,"items":[{"field":"f","value":"v"}],"#;
        assert!(events.contains(put) && !events.contains("other"), "{events}");
    });
}

#[test]
#[ignore = "moves 12 MiB"]
fn large_collection_has_pages_of_one_version() {
    let cluster = Cluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    for digit in 0..8 {
        redis.run(&format!("RPUSH k {}", digit.to_string().repeat(3 << 19)));
    }
    let lines = cluster.succeed(&["get", "k", "--timeout", "60s"]);
    assert_eq!(lines.lines().map(|line| &line[10..11]).collect::<String>(), "01234567");
    let page = get(&cluster, "/v1/kv/k");
    let cursor = page["cursor"].as_str().expect("a cursor");
    assert_eq!(get(&cluster, &format!("/v1/kv/other?cursor={cursor}"))["status"], 400);
    for change in ["RPUSH k more", "SET k string", "DEL k"] {
        redis.run(change);
        assert_eq!(get(&cluster, &format!("/v1/kv/k?cursor={cursor}"))["status"], 412, "{change}");
    }
}

/// A proxy that drops every third response to a batch. Its thread ends with the tests.
fn lossy_proxy(cluster: &Cluster) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
    let address = cluster.nodes[0].0.http;
    std::thread::spawn(move || -> std::io::Result<()> {
        let mut batches = 0;
        for client in listener.incoming() {
            let (client, node) = (client?, TcpStream::connect(address)?);
            let mut start = [0];
            (&client).read_exact(&mut start)?;
            (&node).write_all(&start)?;
            let is_post = start == *b"P";
            batches += usize::from(is_post);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let _ = std::io::copy(&mut &client, &mut &node);
                    node.shutdown(Shutdown::Both)
                });
                if is_post && batches % 3 == 1 {
                    let _ = (&node).read_exact(&mut start);
                } else {
                    let _ = std::io::copy(&mut &node, &mut &client);
                }
                let _ = client.shutdown(Shutdown::Both);
            });
        }
        Ok(())
    });
    endpoint
}

#[test]
#[ignore = "starts three clusters"]
fn export_and_backup_keep_contents_and_deadlines() {
    let source = Cluster::small();
    let mut original = Redis::at(source.redis_address());
    original.fill();
    let path = |name| source.dir.path().join(name).display().to_string();
    source.succeed(&["export", "keys", "--timeout", "60s"]);
    assert_eq!(source.run(&["backup", "backup"]).0, 0);

    let imported = Cluster::small();
    let mut copy = Redis::at(imported.redis_address());
    let proxy = lossy_proxy(&imported);
    let keys = path("keys");
    let summary = imported.succeed(&["import", &keys, "--json", "--jobs=1", "--endpoint", &proxy]);
    assert!(summary.contains("\"written\":24") && !summary.contains("\"repeated\":0"), "{summary}");
    original.assert_equals(&mut copy);
    let summary = imported.succeed(&["import", &keys, "--json", "--only-absent"]);
    assert!(summary.contains("\"skipped\":24"), "{summary}");

    let restored = Cluster::small();
    assert_eq!(restored.run(&["restore", &path("backup")]).0, 0);
    original.assert_equals(&mut Redis::at(restored.redis_address()));
}

#[test]
fn import_refuses_incomplete_collection() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let part = |number: u64, more: bool| {
        let items = json!([{"value": "v"}]);
        format!(
            "{}\n",
            json!({"key":"k", "type":"list", "part":number, "more":more, "items":items})
        )
    };
    for (text, expected) in [
        (part(1, true), "line 1: the next part of the key \"k\" is missing"),
        (part(1, true) + &part(3, false), "line 1: the next part"),
        (part(2, false), "part 2 does not follow"),
        (r#"{"key":"k","type":"list","length":900}"#.to_owned(), "missing items"),
        (r#"{"key":"k","type":"set","items":[{}]}"#.to_owned(), "items[0]: member or"),
        (r#"{"key":"k","value":"v","type":"list"}"#.to_owned(), "unknown field `type`"),
        (r#"{"key":"k","value":"v","db":16}"#.to_owned(), "invalid `db`"),
    ] {
        std::fs::write(&file, text).expect("written");
        let (code, _, error) = flotilla(&["import", "--dry-run", &file.path().to_string_lossy()]);
        assert!(code == 1 && error.contains(expected), "{error}");
    }
}
