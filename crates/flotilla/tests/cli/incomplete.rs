//! Imports of files and exports end with 0 only if nothing is missing.

use super::TestCluster;
use super::proxy::{self, Action};
use crate::redis::Redis;
use flate2::write::GzEncoder;
use flotilla_api::redis::Value;
use std::fs;
use std::io::Write;

fn lines(count: usize, value: &str) -> String {
    String::from_iter((0..count).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"{value}\"}}\n")))
}

#[track_caller]
fn assert_ends(cluster: &TestCluster, line: &str, expected_code: i32, message: &str) -> String {
    let (code, out, error) = cluster.run(&Vec::from_iter(line.split(' ')));
    assert!(code == expected_code && error.contains(message), "{line}: {code}: {error}");
    out
}

#[test]
fn refusal_of_a_file_comes_before_its_first_write() {
    let cluster = TestCluster::small();
    let etcd = |rest| format!(r#"{{"kvs":[{{"key":"YQ==","value":"MQ=="}}{rest}}}"#);
    for (text, flag, is_whole) in [
        (etcd(r#"],"more":true"#), "--allow-incomplete", false),
        (etcd(r#",{"key":"Yg==","lease":7}]"#), "--ignore-field lease", true),
        ("key,type,value\na,string,1\nb,list,2".to_owned(), "--ignore-field type", true),
    ] {
        fs::write(cluster.path("file"), &text).expect("written");
        assert_ends(&cluster, "import file", 1, flag.split(' ').next().expect("a flag"));
        assert_eq!(cluster.succeed(&["scan"]), "", "{text}");
        let summary = assert_ends(&cluster, &format!("import file --json {flag}"), 0, "");
        assert!(summary.contains(&format!("\"whole\":{is_whole}")), "{text}: {summary}");
        assert_eq!(cluster.succeed(&["get", "a"]), "1");
        Redis::at(cluster.redis_address()).run("FLUSHALL");
    }
}

#[test]
fn import_continues_only_if_its_earlier_keys_exist() {
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    let start = concat!(
        "{\"key\":\"list\",\"db\":3,\"type\":\"list\",\"items\":[{\"value\":\"v\"}]}\n",
        "{\"key\":\"expired\",\"value\":\"v\",\"expires_at_ms\":1500000000000}\n",
        "{\"index\":\"i\",\"arguments\":[\"SCHEMA\",\"t\",\"TAG\"]}\n",
    );
    let keys = start.to_owned() + &lines(1, "replaced") + &lines(2_500, "v");
    let invalid = r##"{"library":"l","code":"#!lua name=l\nx"}"##;
    for (change, message) in [
        ("FT.DROPINDEX i", "continuing after"),
        ("DEL k1234", "starting again"),
        ("SET k1234 old", "starting again"),
        ("FLUSHALL", "starting again"),
    ] {
        redis.run("FLUSHALL");
        fs::write(cluster.path("file"), keys.clone() + invalid).expect("written");
        let (code, _, error) = cluster.run(&["import", "file", "--jobs=1"]);
        assert!(code != 0 && error.contains("to continue from there"), "{error}");
        redis.run(change);
        fs::write(cluster.path("file"), &keys).expect("written");
        assert_ends(&cluster, "import file", 0, message);
        assert_eq!(cluster.succeed(&["export"]).lines().count(), 2_502, "{change}");
    }
}

#[test]
fn import_refuses_a_cache_that_would_evict_its_keys() {
    let cluster = TestCluster::small();
    super::databases::set(&cluster, "0 --cache --bytes-max=1MiB");
    fs::write(cluster.path("file"), lines(200, &"x".repeat(10_000))).expect("written");
    assert_ends(&cluster, "import file", 1, "the keys that database 0 evicts");
    assert_eq!(cluster.succeed(&["scan"]), "");
    assert_ends(&cluster, "import file --db 1", 0, "");
    let copy = format!("import --from redis://{}/1 --db 0", cluster.redis_address());
    assert_ends(&cluster, &copy, 1, "the keys that database 0 evicts");
    assert_ends(&cluster, "import file --allow-incomplete", 0, "left out");
}

#[test]
fn small_strings_take_only_their_bytes_of_a_cache() {
    let cluster = TestCluster::small();
    super::databases::set(&cluster, "0 --cache --bytes-max=1MiB");
    fs::write(cluster.path("file"), lines(12_000, "xxxx")).expect("written");
    assert_ends(&cluster, "import file", 0, "");
    assert_eq!(cluster.succeed(&["scan"]).lines().count(), 12_000);
}

#[test]
fn rows_of_an_index_count_for_a_cache() {
    let [source, cluster] = [TestCluster::small(), TestCluster::small()];
    super::databases::set(&cluster, "0 --cache --bytes-max=1MiB");
    let text = String::from_iter((0..60).map(|number| format!("word{number} ")));
    let hash = |number| {
        let items = [serde_json::json!({"field": "t", "value": text})];
        format!(
            "{}\n",
            serde_json::json!({"key":format!("h:{number}"), "type":"hash", "items":items})
        )
    };
    let hashes = String::from_iter((0..1_200).map(hash));
    let index = r#"{"index":"i","arguments":["SCHEMA","t","TEXT"]}"#;
    fs::write(cluster.path("hashes"), &hashes).expect("written");
    fs::write(cluster.path("all"), hashes + index).expect("written");
    let path = |name| cluster.path(name).display().to_string();
    source.succeed(&["import", &path("all")]);
    source.succeed(&["backup", &path("backup")]);
    assert_ends(&cluster, "restore backup", 1, "with their indexes");
    assert_ends(&cluster, "import all", 1, "with the rows of its indexes");
    assert_ends(&cluster, "import hashes", 0, "");
    let copy = format!("import --from redis://{}", source.redis_address());
    assert_ends(&cluster, &copy, 1, "with the rows of its indexes");
    assert_ends(&cluster, "import hashes", 1, "with the rows of its indexes");
}

#[test]
fn members_of_large_sorted_sets_count_twice_for_a_cache() {
    let [source, cluster] = [TestCluster::small(), TestCluster::small()];
    super::databases::set(&cluster, "0 --cache --bytes-max=1MiB");
    let member = |score| serde_json::json!({"member": format!("{score:036}"), "score": score});
    let items = Vec::from_iter((0..300).map(member));
    let line = |number| {
        format!(
            "{}\n",
            serde_json::json!({"key":format!("z{number}"), "type":"zset", "items":items})
        )
    };
    for (name, count) in [("many", 40), ("few", 24)] {
        fs::write(cluster.path(name), String::from_iter((0..count).map(line))).expect("written");
    }
    let path = |name| cluster.path(name).display().to_string();
    source.succeed(&["import", &path("many")]);
    source.succeed(&["backup", &path("backup")]);
    assert_ends(&cluster, "restore backup", 1, "would evict");
    assert_ends(&cluster, "import many", 1, "the keys that database 0 evicts");
    assert_ends(&cluster, "import few", 0, "");
    assert_eq!(cluster.succeed(&["scan"]).lines().count(), 24);
}

#[test]
fn narrow_index_takes_little_of_a_cache() {
    let source = TestCluster::small();
    let mut redis = Redis::at(source.redis_address());
    redis.run("FT.CREATE prices PREFIX 1 product: SCHEMA price NUMERIC");
    redis.run("FT.CREATE names PREFIX 1 product: SCHEMA name TEXT");
    redis.run("FT.CREATE ages SCHEMA age NUMERIC");
    redis.run("HSET product:1 price 3");
    let data = "x".repeat(1_000);
    let session = |number| {
        let items = [serde_json::json!({"field": "data", "value": data})];
        let key = format!("session:{number:032}");
        format!("{}\n", serde_json::json!({"key": key, "type": "hash", "items": items}))
    };
    fs::write(source.path("sessions"), String::from_iter((0..600).map(session))).expect("written");
    source.succeed(&["import", "sessions"]);
    let path = |name| source.path(name).display().to_string();
    source.succeed(&["export", &path("export")]);
    source.succeed(&["backup", &path("backup")]);
    let cluster = TestCluster::small();
    super::databases::set(&cluster, "0 --cache --bytes-max=2MiB");
    assert_ends(&cluster, &format!("restore {}", path("backup")), 0, "");
    assert_ends(&cluster, &format!("import {}", path("export")), 0, "");
    assert_ends(&cluster, &format!("import --from redis://{}", source.redis_address()), 0, "");
    assert_eq!(cluster.succeed(&["scan"]).lines().count(), 601);
}

#[test]
fn kept_collection_that_may_be_unfinished_is_listed() {
    let cluster = TestCluster::small();
    let part = |part| {
        let items = [serde_json::json!({"value": "v"})];
        serde_json::json!({"key":"l", "type":"list", "part":part, "more":part < 2, "items":items})
    };
    fs::write(cluster.path("file"), format!("{}\n{}", part(1), part(2))).expect("written");
    let mut redis = Redis::at(cluster.redis_address());
    redis.run("RPUSH l v");
    assert_ends(&cluster, "import file --only-absent", 1, "exists with fewer items");
    assert_eq!(redis.run("RPUSH l v"), Value::Integer(2));
    cluster.succeed(&["import", "file", "--only-absent"]);
}

#[test]
fn export_replaces_no_backup() {
    let cluster = TestCluster::small();
    cluster.succeed(&["put", "key", "v"]);
    cluster.succeed(&["backup", "backup"]);
    let backup = fs::read(cluster.path("backup")).expect("a backup");
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&backup).expect("memory");
    for content in [backup, encoder.finish().expect("memory"), b"FLOTARC3".to_vec()] {
        fs::write(cluster.path("old"), &content).expect("written");
        for flag in ["--db=0", "--format=resp", "--from=backup", "--allow-incomplete"] {
            assert_ends(&cluster, &format!("export old {flag}"), 1, "would replace the backup");
        }
        assert_eq!(fs::read(cluster.path("old")).expect("the backup"), content);
    }
    for _ in 0..2 {
        cluster.succeed(&["export", "export"]);
    }
}

#[test]
fn export_refuses_a_format_level_that_it_does_not_know() {
    let cluster = TestCluster::small();
    let newer = proxy::start(&cluster, |head| {
        if !head.starts_with("GET /v1/cluster") {
            return Action::Forward(head);
        }
        Action::ok(r#"{"format_level":999}"#)
    });
    assert_ends(&cluster, &format!("export --endpoint {newer}"), 1, "format level 999");
}

#[test]
fn export_of_a_backup_has_the_libraries_of_users() {
    let cluster = TestCluster::small();
    let code = "#!lua name=l\nredis.register_function('f',function() end)";
    let line = serde_json::json!({"library": "l@shop", "code": code});
    fs::write(cluster.path("file"), line.to_string()).expect("written");
    cluster.succeed(&["import", "file"]);
    cluster.succeed(&["backup", "backup"]);
    let lines = assert_ends(&cluster, "export --from backup", 0, "");
    assert!(lines.contains("l@shop") && lines == cluster.succeed(&["export"]), "{lines}");
    assert_ends(&cluster, "export commands --format resp", 1, "belong to one user");
    assert!(!cluster.path("commands").exists());
}
