//! The commands that read and write keys.

use super::{Loss, Proxy, STATUS};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use crate::wait_for;
use flotilla_load::LoadReport;
use flotilla_local_cluster::spawn_bound;
use serde_json::Value;
use std::process::Stdio;

/// Such a list has two parts in an export.
const LIST_ITEMS: usize = 2_100;

fn filled_cluster() -> TestCluster {
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    let items: String = (0..LIST_ITEMS).map(|number| format!(" item{number}")).collect();
    redis.run("MSET a 1 b 2");
    redis.run(&format!("RPUSH list{items}"));
    cluster
}

fn assert_same_keys(first: &TestCluster, second: &TestCluster) {
    Redis::at(first.redis_address()).assert_equals(&mut Redis::at(second.redis_address()));
}

#[test]
fn import_writes_each_item_once() {
    let source = filled_cluster();
    let keys = source.succeed(&["export"]);
    assert!(keys.contains("\"part\":2"));
    for loss in Loss::ALL {
        let target = TestCluster::small();
        std::fs::write(target.path("keys"), &keys).expect("written");
        let summary = target.survive(loss, &[STATUS, "POST /v1/batch"], "import keys --json");
        let summary: Value = serde_json::from_str(&summary).expect("JSON");
        assert_eq!(summary["written"], 3, "{summary}");
        assert_same_keys(&source, &target);
    }
}

#[test]
fn export_is_complete() {
    let cluster = filled_cluster();
    let expected = cluster.succeed(&["export"]);
    for loss in Loss::ALL {
        cluster.survive(loss, &[STATUS, "GET /v1/kv?", "GET /v1/kv/list"], "export keys --db 0");
        assert_eq!(std::fs::read_to_string(cluster.path("keys")).expect("the file"), expected);
        std::fs::remove_file(cluster.path("keys")).expect("the file");
    }
}

#[test]
fn scan_is_complete() {
    let cluster = filled_cluster();
    for loss in Loss::ALL {
        assert_eq!(cluster.survive(loss, &["GET /v1/kv?"], "scan --keys-only"), "a\nb\nlist\n");
    }
}

#[test]
#[ignore = "reads a list of 10 MB several times"]
fn get_prints_all_pages_of_a_collection() {
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    let mut expected = String::new();
    // A page ends after about 8 MiB.
    for number in 0..100 {
        let item = format!("{number:03}").repeat(32 << 10);
        redis.run(&format!("RPUSH list {item}"));
        expected += &format!("{{\"value\":\"{item}\"}}\n");
    }
    for loss in Loss::ALL {
        let routes = ["GET /v1/kv/list?timeout", "GET /v1/kv/list?cursor"];
        let out = cluster.survive(loss, &routes, "get list --timeout 1m");
        assert!(out == expected, "{} lines with {} bytes", out.lines().count(), out.len());
    }
}

#[test]
fn get_with_wait_prints_the_value() {
    let cluster = filled_cluster();
    for loss in Loss::ALL {
        assert_eq!(cluster.survive(loss, &["GET /v1/kv/a?wait"], "get a --wait 1m"), "1");
    }
}

#[test]
fn backup_is_complete() {
    let source = filled_cluster();
    for loss in Loss::ALL {
        source.survive(loss, &[STATUS, "GET /v1/backup"], "backup file");
        let target = TestCluster::small();
        std::fs::rename(source.path("file"), target.path("file")).expect("the backup");
        target.succeed(&["restore", "file"]);
        assert_same_keys(&source, &target);
    }
}

#[test]
fn backup_is_recorded() {
    let cluster = TestCluster::small();
    for loss in Loss::ALL {
        let saved = cluster.survive(loss, &["POST /v1/backup"], "backup file --json");
        let saved: Value = serde_json::from_str(&saved).expect("JSON");
        let point_ms = saved["restore_point_ms"].as_u64().expect("a time");
        assert_eq!(cluster.status().last_backup_ms, Some(point_ms));
    }
}

#[test]
fn restore_succeeds_unless_an_earlier_command_has_restored_the_backup() {
    let source = filled_cluster();
    for loss in Loss::ALL {
        let target = TestCluster::small();
        source.succeed(&["backup", target.path("file").to_str().expect("text")]);
        let routes = [STATUS, "GET /v1/kv?", "POST /v1/restore"];
        let restore = || target.run_with_502(loss, &routes, "restore file");
        let (code, out, error) = restore();
        assert!(code == 0 && out.starts_with("restored 3 keys"), "{out}{error}");
        assert_same_keys(&source, &target);
        let (code, _, error) = restore();
        assert!(code == 1 && error.contains("this backup was already restored here"), "{error}");
    }
}

#[test]
fn watch_prints_each_event_once() {
    let cluster = TestCluster::small();
    for loss in Loss::ALL {
        cluster.succeed(&["put", "k", "old"]);
        let proxy = Proxy::start(&cluster, loss, &[STATUS, "GET /v1/watch"]);
        let (mut watch, mut events) = cluster.spawn_behind(&proxy, "watch --initial");
        assert_eq!(Vec::from_iter(events.by_ref().take(3)), ["reset", "put\tk\told", "synced"]);
        cluster.succeed(&["put", "k", "new"]);
        assert_eq!(events.next().as_deref(), Some("put\tk\tnew"));
        assert!(proxy.has_failed_each_route());
        watch.kill().and_then(|()| watch.wait()).expect("our child");
    }
}

#[test]
fn lock_runs_its_command_once_and_is_released() {
    let cluster = TestCluster::small();
    for loss in Loss::ALL {
        let line = "lock l --wait 0 --ttl 5m -- echo ran";
        assert_eq!(cluster.survive(loss, &[STATUS, "POST /v1/txn"], line), "ran\n");
        assert_eq!(cluster.run(&["get", "l"]).0, 3);
    }
}

#[test]
fn lock_is_renewed() {
    let cluster = TestCluster::small();
    for loss in Loss::ALL {
        let proxy = Proxy::start(&cluster, loss, &["POST /v1/txn"]);
        let mut command = cluster.prepare_behind(&proxy, "lock l --ttl 9s -- cat");
        command.stdin(Stdio::piped()).stderr(Stdio::null());
        let mut lock = spawn_bound(&mut command).expect("the binary runs");
        wait_for("a 502 for a renewal", || (proxy.failure_count() >= 2).then_some(()));
        let before = proxy.arrival_count();
        wait_for("two more renewals", || (proxy.arrival_count() >= before + 2).then_some(()));
        drop(lock.stdin.take());
        assert!(lock.wait().expect("our child").success(), "{loss:?}");
        assert_eq!(cluster.run(&["get", "l"]).0, 3);
    }
}

#[test]
fn lock_keeps_waiting_for_its_holder() {
    let cluster = TestCluster::small();
    cluster.succeed(&["put", "l", "holder", "--ttl", "5m"]);
    let proxy = Proxy::start(&cluster, Loss::Request, &["GET /v1/kv/l?wait"]);
    let (mut lock, lines) = cluster.spawn_behind(&proxy, "lock l -- echo ran");
    wait_for("a 502", || proxy.has_failed_each_route().then_some(()));
    cluster.succeed(&["del", "l"]);
    assert_eq!(Vec::from_iter(lines), ["ran"]);
    assert!(lock.wait().expect("our child").success());
}

#[test]
fn bench_writes_all_keys_and_counts_later_failures() {
    for loss in Loss::ALL {
        let cluster = TestCluster::small();
        let line = "bench get --keys 3 --ops 200 -c 1 --warmup 0s --json";
        let report = cluster.survive(loss, &["PUT /v1/kv/", "GET /v1/kv/"], line);
        let report: LoadReport = serde_json::from_str(&report).expect("a report");
        assert_eq!(Vec::from_iter(report.failures.keys()), [&502], "{report:?}");
        assert_eq!(report.misses, 0);
        assert_eq!(cluster.succeed(&["scan", "--keys-only"]).lines().count(), 3);
    }
}

#[test]
fn single_write_is_not_repeated() {
    let cluster = TestCluster::small();
    let (code, _, error) = cluster.run_with_502(Loss::Response, &["POST"], "incr counter");
    assert!(code == 1 && error.contains("the outcome is unknown"), "{error}");
    assert_eq!(cluster.succeed(&["get", "counter"]), "1");
}
