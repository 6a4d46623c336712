//! What passes a full quota, and how the tools show one.

use super::TestCluster;
use super::databases::{db, is_full, select, set};
use crate::block_on;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_client::{Method, Request};
use std::assert_matches;

/// Fills database 0 far beyond its quota. Returns the warnings of `db set`.
fn fill(cluster: &TestCluster) -> String {
    let mut redis = select(cluster, 0);
    redis.run(&format!("SET ballast {}", "x".repeat(2 << 20)));
    cluster.wait_for_counted_bytes();
    let (_, _, warnings) = db(cluster, "set 0 --bytes-max 1MiB");
    for address in cluster.nodes.redis_addresses() {
        for tag in 'a'..='h' {
            let push = format!("RPUSH {{{tag}}} x");
            cluster.wait_for("OOM", || is_full(Redis::at(address).try_run(&push)).then_some(()));
        }
    }
    warnings
}

#[test]
fn write_that_adds_no_bytes_passes_on_each_path() {
    let cluster = TestCluster::replicated();
    select(&cluster, 0).run("MSET a 0123456789 b 0123456789 n 1");
    let long = "x".repeat(20_000);
    select(&cluster, 0).run(&format!("RPUSH list {long} {long} {long}"));
    fill(&cluster);
    for address in cluster.nodes.redis_addresses() {
        let mut redis = Redis::at(address);
        for (passes, adds) in [
            ("SET a 9876543210 EX 999", "SET a 0123456789x"),
            ("SET a 0123456789x NX", "SET c 1 NX"),
            ("SET c 1 XX", "SET a 0123456789x XX"),
            ("GETSET a 0123456789", "APPEND a x"),
            ("SETRANGE a 9 x", "SETRANGE a 10 x"),
            ("INCR n", "INCR m"),
            ("MSETNX a 1 c 1", "MSETNX c 1 d 1"),
            ("MSETEX 1 a 9876543210 XX EX 999", "MSETEX 2 c 1 d 1 EX 999"),
            ("INCREX n BYINT 0 EX 999", "INCREX m"),
            ("DELEX a IFEQ other", "SET c 1 IFNE other"),
            ("MSET a 01234 b 012345678901234", "MSET a 012345 b 012345678901234"),
            (
                "EVAL redis.call('MSET','a',ARGV[1],'b',ARGV[1]) 0 0123456789",
                "EVAL redis.call('MSET','a',ARGV[1],'b',ARGV[1]) 0 0123456789x",
            ),
        ] {
            redis.run(passes);
            assert!(is_full(redis.try_run(adds)), "{adds}");
        }
        for (from, to) in [('a', 'c'), ('c', 'a')] {
            redis.commit([format!("SET {to} 0123456789"), format!("DEL {from}")]);
        }
    }
    let mut redis = select(&cluster, 0);
    for line in ["MULTI", "GETDEL list", "SET c 1"] {
        redis.run(line);
    }
    assert!(is_full(redis.try_run("EXEC")), "a command that fails frees nothing");
    redis.run(&format!("SET list {long}"));
    assert_eq!(redis.run("GET n"), Value::bulk("4"));
    cluster.succeed(&["put", "a", "shorter", "--ttl=1h"]);
    assert!(cluster.run(&["put", "a", "is longer"]).2.contains("quota"));
    for (path, list) in [("/v1/txn", "then"), ("/v1/batch", "ops")] {
        for value in [list, "is longer"] {
            let body = format!(r#"{{"{list}": [{{"put": {{"key": "a", "value": "{value}"}}}}]}}"#);
            let request = Request::new(Method::POST, path).body(body);
            block_on(cluster.nodes.client().send(&request)).unwrap();
            assert_eq!(select(&cluster, 0).run("GET a"), Value::bulk(list));
        }
    }
}

#[test]
fn named_worker_is_refused_only_at_a_higher_mark() {
    let cluster = TestCluster::replicated();
    assert!(cluster.run(&["user", "create", "w", "--beyond-quota"]).2.contains("may write"));
    let token = cluster.succeed(&["user", "create", "w", "--read=", "--write=", "--beyond-quota"]);
    fill(&cluster);
    assert!(cluster.succeed(&["user", "list"]).contains("; beyond quota"));
    let as_worker = |words: &[&str]| cluster.run(&[words, &["--token", token.trim()]].concat());
    assert_eq!(as_worker(&["put", "http", "v"]).0, 0);
    let file = cluster.path("keys.ndjson");
    let lines =
        [r#"{"key":"s","value":"v"}"#, r#"{"key":"l","type":"list","items":[{"value":"v"}]}"#];
    std::fs::write(&file, lines.join("\n")).unwrap();
    assert_eq!(as_worker(&["import", file.to_str().unwrap()]).0, 0);

    let [mut worker, mut producer] = [0, 0].map(|database| select(&cluster, database));
    worker.run(&format!("AUTH w {}", token.trim()));
    for line in ["SET k v", "MSET a 1 b 2", "MSETNX c 1 d 1", "INCR n", "SADD set a"] {
        assert!(is_full(producer.try_run(line)), "{line}");
        worker.run(line);
    }
    worker.commit(["SET e 1".into(), "SET f 1".into()]);
    let put = |number| format!("SET {{a}}{number} {}", "x".repeat(1 << 20));
    let count = (0..30).position(|number| is_full(worker.try_run(&put(number))));
    assert_matches!(count, Some(14..=17));
    worker.run("SET {a}0 shorter");
}

#[test]
fn tools_name_a_full_database() {
    let cluster = TestCluster::small();
    let warnings = fill(&cluster);
    assert!(warnings.contains("has 2.00 MiB, which is above this limit"), "{warnings}");
    assert!(cluster.command(&["status"]).contains("database 0 has reached its quota"));
    let metrics = block_on(cluster.nodes.client().get("/metrics")).unwrap();
    assert!(String::from_utf8_lossy(&metrics).contains("errors_total{kind=\"OOM\"} 8\n"));
}

#[test]
fn import_that_a_quota_stops_leaves_no_partial_key() {
    let cluster = TestCluster::small();
    let mut redis = select(&cluster, 0);
    for _ in 0..60 {
        redis.run(&format!("RPUSH list{}", format!(" {}", "x".repeat(1_000)).repeat(100)));
    }
    let file = cluster.path("list.ndjson").display().to_string();
    cluster.succeed(&["export", &file]);
    redis.run("DEL list");
    cluster.wait_for_counted_bytes();
    set(&cluster, "0 --bytes-max 1MiB");
    assert!(cluster.run(&["import", "--only-absent", "--retry-for=1s", &file]).2.contains("quota"));
    set(&cluster, "0 --none");
    cluster.succeed(&["import", "--only-absent", &file]);
    assert_eq!(redis.run("LLEN list"), Value::Integer(6_000));
}
