//! Databases and collections in the HTTP API, the commands, exports and backups.

use super::proxy::{self, Action, EXPECT};
use super::writer::{Writer, rewind};
use super::{TestCluster, WAIT_MAX, block_on, flotilla};
use crate::redis::Redis;
use flotilla_client::{Method, Request};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::mpsc;

fn send(cluster: &TestCluster, request: &Request) -> Value {
    let response = block_on(cluster.nodes.client().with_timeout(WAIT_MAX).send(request));
    serde_json::from_slice(&response.expect("a response").body).expect("JSON")
}

fn get(cluster: &TestCluster, path: &str) -> Value {
    send(cluster, &Request::new(Method::GET, path))
}

fn batch_of(put: &Value) -> Request {
    Request::new(Method::POST, "/v1/batch").body(json!({"ops": [{"put": put}]}).to_string())
}

/// The result of a put with these changes, or the error of its batch.
fn put(cluster: &TestCluster, changes: Value) -> Value {
    let mut put = json!({"key": "k", "type": "list", "items": [{"value": "a"}]});
    for (name, value) in changes.as_object().expect("an object") {
        put[name] = value.clone();
    }
    let response = send(cluster, &batch_of(&put));
    response.pointer("/results/0").unwrap_or(&response).clone()
}

#[test]
fn databases_are_separate_in_every_command() {
    let cluster = TestCluster::small();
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
    let cluster = TestCluster::small();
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
    let empty = batch_of(&json!({"key": "k", "type": "list", "items": []}));
    assert_eq!(send(&cluster, &empty.header("idempotency-key", "1"))["code"], "not_built");
    let item = &get(&cluster, "/v1/kv")["items"][0];
    assert!(item["version"] == *version && item["expires_at_ms"].is_u64(), "{item}");
    assert_eq!(cluster.succeed(&["get", "k"]), "{\"value\":\"a\"}\n".repeat(2));
    assert_eq!(cluster.succeed(&["get", "k", "--json"]), cluster.succeed(&["scan", "--json"]));
    assert_eq!(cluster.succeed(&["scan"]), "k\t(list, length 2)\n");
    assert_eq!(get(&cluster, "/v1/kv/k?rows=true")["code"], "wrong_type");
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
    let cluster = TestCluster::small();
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
    let rows = Request::new(Method::GET, "/v1/kv/own/a?rows=true").header("authorization", &header);
    assert_eq!(send(&cluster, &rows)["status"], 403);
}

#[test]
fn watch_shows_collections_of_its_database() {
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    block_on(async {
        let request = Request::new(Method::GET, "/v1/watch?db=2");
        let mut stream =
            cluster.nodes.client().with_timeout(WAIT_MAX).stream(&request).await.expect("200");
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
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    for digit in 0..8 {
        redis.run(&format!("RPUSH k {}", digit.to_string().repeat(3 << 19)));
    }
    let lines = cluster.succeed(&["get", "k", "--timeout", "60s"]);
    assert_eq!(lines.lines().map(|line| &line[10..11]).collect::<String>(), "01234567");
    let refusal = "HTTP/1.1 412 Precondition Failed\r\ncontent-length: 0\r\n\r\n";
    let only_rows = proxy::start(&cluster, move |head| {
        if head.contains("/k?cursor=") { Action::Answer(refusal) } else { Action::Forward(head) }
    });
    let from_rows = cluster.succeed(&["export", "--timeout=60s", "--endpoint", &only_rows]);
    assert!(from_rows == cluster.succeed(&["export", "--timeout=60s"]), "{from_rows:.200}");
    let page = get(&cluster, "/v1/kv/k");
    let cursor = page["cursor"].as_str().expect("a cursor");
    assert_eq!(get(&cluster, &format!("/v1/kv/other?cursor={cursor}"))["status"], 400);
    for change in ["RPUSH k more", "SET k string", "DEL k"] {
        redis.run(change);
        assert_eq!(get(&cluster, &format!("/v1/kv/k?cursor={cursor}"))["status"], 412, "{change}");
    }
}

/// A proxy that drops the response to every third batch, after the node has applied it.
fn lossy_proxy(cluster: &TestCluster) -> String {
    let mut batches = 0;
    proxy::start(cluster, move |head| {
        let head = head.replace(EXPECT, "");
        let is_batch = head.starts_with("POST");
        batches += usize::from(is_batch);
        if is_batch && batches % 3 == 2 {
            Action::DropResponse(head)
        } else {
            Action::Forward(head)
        }
    })
}

/// Exports through a proxy that lets each large collection change between two of its pages, and
/// breaks the first download of rows.
fn export_with_conflicts(source: &TestCluster, writer: &Writer) {
    let rounds = writer.rounds();
    let (sender, downloads) = mpsc::channel();
    let mut has_dropped = false;
    let proxy = proxy::start(source, move |head| {
        if head.contains("rows=true") {
            sender.send(head.clone()).expect("the test waits");
            if !std::mem::replace(&mut has_dropped, true) {
                return Action::DropResponse(head);
            }
        } else if head.contains("800?cursor=") {
            rounds.wait_for_new();
            return Action::Forward(head.replacen('?', "?limit=10&", 1));
        }
        Action::Forward(head)
    });
    source.succeed(&["export", "keys", "--timeout=60s", "--endpoint", &proxy]);
    assert!(BTreeSet::from_iter(downloads.try_iter()).len() >= 5, "one for each type");
}

#[test]
#[ignore = "starts three clusters"]
fn export_and_backup_under_writes_keep_contents_and_deadlines() {
    let source = TestCluster::replicated();
    let mut original = Redis::at(source.redis_address());
    original.fill();
    let path = |name| source.path(name).display().to_string();
    let writer = Writer::start(source.redis_address());
    let before_backup = writer.rounds().last();
    assert_eq!(source.run(&["backup", "backup"]).0, 0);
    let before_export = writer.rounds().last();
    export_with_conflicts(&source, &writer);
    writer.stop();

    let imported = TestCluster::replicated();
    let mut copy = Redis::at(imported.redis_address());
    let proxy = lossy_proxy(&imported);
    let keys = path("keys");
    let summary = imported.succeed(&["import", &keys, "--json", "--jobs=1", "--endpoint", &proxy]);
    assert!(summary.contains("\"written\":34") && !summary.contains("\"repeated\":0"), "{summary}");
    let rounds = rewind(&mut original, &mut copy);
    assert!(rounds.iter().all(|round| *round >= before_export), "{rounds:?}");
    original.assert_equals(&mut copy);
    let summary = imported.succeed(&["import", &keys, "--json", "--only-absent"]);
    assert!(summary.contains("\"skipped\":34"), "{summary}");
    drop(imported);

    let restored = TestCluster::replicated();
    assert_eq!(restored.run(&["restore", &path("backup")]).0, 0);
    let mut copy = Redis::at(restored.redis_address());
    let rounds = rewind(&mut original, &mut copy);
    assert!(rounds[0] >= before_backup, "{rounds:?}");
    assert_eq!(rounds, [rounds[0]; 10], "a backup has one moment of all keys");
    original.assert_equals(&mut copy);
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
        (r#"{"key":"k","value":"v","type":"list"}"#.to_owned(), "expected an array"),
        (r#"{"key":"k","value":"v","db":16}"#.to_owned(), "invalid `db`"),
    ] {
        std::fs::write(&file, text).expect("written");
        let (code, _, error) = flotilla(&["import", "--dry-run", &file.path().to_string_lossy()]);
        assert!(code == 1 && error.contains(expected), "{error}");
    }
}

#[test]
fn printed_json_has_no_control_characters() {
    const TEXT: &str = "東\x7f\u{9b}\u{202e}";
    let cluster = TestCluster::small();
    put(&cluster, json!({"type": "hash", "items": [{"field": TEXT, "value": TEXT}]}));
    cluster.succeed(&["put", TEXT, TEXT]);
    let read = json!({"then": [{"get": {"key": TEXT}}]}).to_string();
    for command in [
        &["get", "k"][..],
        &["get", "k", "--json"],
        &["get", TEXT, "--json"],
        &["scan", "--json"],
        &["txn", &read],
    ] {
        let printed = cluster.succeed(command);
        assert!(printed.contains(r"東\u007f\u009b\u202e"), "{command:?}: {printed:?}");
        assert!(!printed.contains(['\x7f', '\u{9b}', '\u{202e}']), "{command:?}: {printed:?}");
    }
    assert_eq!(cluster.succeed(&["get", TEXT]), TEXT, "a pipe gets the bytes of a value");
}
