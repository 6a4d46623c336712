//! A recorded node, backup and export with JSON documents and an index.

use super::collections::start_with;
use super::current_binary;
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;

const DEADLINE_MS: i64 = 4_102_444_800_000;

/// The second one is stored in chunks.
fn documents() -> [(&'static str, String); 2] {
    let small = r#"{"z":[0.1,18446744073709551615,null],"a":"\"\n"}"#.to_owned();
    [("small", small), ("large", format!("[{}0]", "0,".repeat(50_000)))]
}

pub(super) fn fill(redis: &mut Redis) {
    for (key, text) in documents() {
        redis.run(&format!("JSON.SET {key} $ {text}"));
    }
    redis.run("JSON.SET large $[7] 1");
    redis.run("JSON.SET large $[7] 0");
    redis.run(&format!("PEXPIREAT small {DEADLINE_MS}"));
    redis.run("SET string {}");
    redis.run("FT.CREATE numbers ON JSON PREFIX 1 s SCHEMA $.z[0] AS z NUMERIC");
}

fn assert_whole(redis: &mut Redis) {
    for (key, text) in documents() {
        assert!(redis.run(&format!("JSON.GET {key}")) == Value::bulk(text), "{key}");
    }
    assert_eq!(redis.run("PEXPIRETIME small"), Value::Integer(DEADLINE_MS));
    assert_eq!(redis.run("GET string"), Value::bulk("{}"));
}

fn assert_has_index(redis: &mut Redis) {
    let found = Value::Array(vec![Value::Integer(1), Value::bulk("small")]);
    assert_eq!(redis.run("FT.SEARCH numbers @z<1 NOCONTENT"), found);
}

/// An index with each kind of field, over documents that fit it and one that does not.
pub(super) fn fill_index(cluster: &mut TestCluster) {
    let mut redis = start_with(cluster, current_binary());
    redis.run(
        "FT.CREATE all ON JSON PREFIX 1 d SCHEMA $.t AS t TAG $.n AS n NUMERIC $.w AS w TEXT \
         $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    );
    for n in 0..200 {
        redis.run(&format!(r#"JSON.SET d{n} $ {{"t":"t{n}","n":{n},"w":"w{n}","v":[{n},0]}}"#));
    }
    redis.run(r#"JSON.SET d-rejected $ {"n":"text"}"#);
    await_rows(cluster, 200);
}

/// An index in two languages, with an alias; its backup and export.
pub(super) fn fill_aliases(cluster: &mut TestCluster) {
    let mut redis = start_with(cluster, current_binary());
    redis.run("FT.CREATE texts LANGUAGE german LANGUAGE_FIELD l SCHEMA t TEXT n NUMERIC");
    redis.run("FT.ALIASADD live texts");
    for fields in ["de t Dateien", "fr t chevaux l french", "rejected n x"] {
        redis.run(&format!("HSET {fields}"));
    }
    await_rows(cluster, 2);
    cluster.command_of(current_binary(), "backup backup");
    cluster.command_of(current_binary(), "export export");
    cluster.stop_all();
}

#[test]
fn recorded_aliases_and_languages_open_whole() {
    let assert_found = |redis: &mut Redis| {
        for (query, key) in [("Datei", "de"), ("cheval LANGUAGE french", "fr")] {
            let found = Value::Array(vec![Value::Integer(1), Value::bulk(key)]);
            assert_eq!(redis.run(&format!("FT.SEARCH live {query} NOCONTENT")), found);
        }
    };
    let mut recorded = TestCluster::unpack("level-7", "one-aliases");
    assert_found(&mut start_with(&mut recorded, current_binary()));
    for (command, file) in [("restore", "backup"), ("import", "export")] {
        let mut empty = TestCluster::new(1);
        let mut redis = start_with(&mut empty, current_binary());
        empty.command_of(current_binary(), &format!("{command} {}", recorded.path(file).display()));
        assert_found(&mut redis);
    }
}

fn await_rows(cluster: &TestCluster, documents: u64) {
    cluster.wait_for("the rows of the index", || {
        let index = &cluster.json("/v1/cluster")["indexes"][0];
        let is_built = index["backfill_percent"] == 100 && index["lag"] == 0;
        (is_built && index["documents"] == documents && index["rejected"] == 1).then_some(())
    });
}

#[test]
fn recorded_segments_serve_searches() {
    let mut cluster = TestCluster::unpack("level-7", "one-segments");
    let mut redis = start_with(&mut cluster, current_binary());
    assert_rows_serve(&cluster, &mut redis);
    await_rows(&cluster, 200);
}

/// Rust 1.95 built the second node. Its Unicode has no lower case for U+A7DD.
#[test]
fn index_rows_of_release_07_are_built_again() {
    for name in ["one-index-rows", "one-index-rows-unicode-17"] {
        let mut cluster = TestCluster::unpack("level-6", name);
        let mut redis = start_with(&mut cluster, current_binary());
        // Only new rows can count it. No search has asked for them.
        redis.run(r#"JSON.SET d-new $ {"t":"\ua7dd"}"#);
        await_rows(&cluster, 201);
        let lower = cluster.request("POST /v1/indexes/all/search", "", br#"{"q":"@t:{\u0277}"}"#);
        assert!(String::from_utf8_lossy(&lower.body).contains(r#""d-new""#));
        assert_rows_serve(&cluster, &mut redis);
    }
}

fn assert_rows_serve(cluster: &TestCluster, redis: &mut Redis) {
    let found = Value::Array(vec![Value::Integer(1), Value::bulk("d7")]);
    for query in ["@t:{t7}", "@n==7", "w7"] {
        assert_eq!(redis.run(&format!("FT.SEARCH all {query} NOCONTENT")), found, "{query}");
    }
    let metrics = cluster.request("GET /metrics", "", b"").body;
    let metrics = String::from_utf8_lossy(&metrics);
    let count = |line: &str| line.strip_prefix("flotilla_search_rows_read_total ")?.parse().ok();
    let rows_read: u64 = metrics.lines().find_map(count).expect("the metric");
    assert!((3..200).contains(&rows_read), "{rows_read}");
    let nearest =
        cluster.request("POST /v1/indexes/all/search", "", br#"{"vector":[7,1],"limit":1}"#);
    assert!(String::from_utf8_lossy(&nearest.body).contains(r#""d7""#));
}

#[test]
fn node_backup_and_export_open_whole() {
    let mut recorded = TestCluster::unpack("level-6", "one-documents");
    let mut redis = start_with(&mut recorded, current_binary());
    assert_whole(&mut redis);
    assert_has_index(&mut redis);
    let commands = [
        format!("restore {}", recorded.path("backup").display()),
        format!("import {}", recorded.path("export").display()),
        format!("import --from redis://{}", recorded.spec(0).resp.expect("a Redis port")),
    ];
    for command in commands {
        let mut empty = TestCluster::new(1);
        let mut redis = start_with(&mut empty, current_binary());
        empty.command_of(current_binary(), &command);
        assert_whole(&mut redis);
        // The recorded export has only keys.
        if !command.ends_with("export") {
            assert_has_index(&mut redis);
        }
    }
    let output_of = |line| recorded.command_of(current_binary(), line);
    let start = r#"{"key":"small","type":"json","value":"{\"z\":[0.1,"#;
    for line in ["export", "export --from backup", "get small --json"] {
        assert!(output_of(line).contains(start), "{line}");
    }
    let commands = output_of("export --format resp --prefix small");
    let position = |word| commands.find(word).unwrap_or_else(|| panic!("{commands}"));
    assert!(position("DEL") < position("JSON.SET") && position("JSON.SET") < position("PEXPIREAT"));
}
