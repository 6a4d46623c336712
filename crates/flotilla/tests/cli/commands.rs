//! The client commands on a demo cluster.

use super::{binary, block_on, flotilla, run, wait_for};
use flotilla_client::{Client, Method, Request};
use flotilla_load::process_cpu::{listening_processes, processor_times};
use flotilla_local_cluster::{free_addresses, spawn_bound};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

struct Demo {
    process: Child,
    urls: Vec<String>,
    _dir: tempfile::TempDir,
}

impl Demo {
    fn start(nodes: usize) -> Demo {
        // With the addresses in this file, the demo opens no default port.
        let dir = tempfile::tempdir().expect("a temporary directory");
        let addresses = free_addresses(2 * nodes, None).expect("free ports");
        let pairs = json!(Vec::from_iter(addresses.chunks(2)));
        std::fs::write(dir.path().join("addresses.json"), pairs.to_string()).expect("written");
        let mut command = Command::new(binary());
        command
            .args(["demo", "--shards=6", "--resp-cluster", "--nodes", &nodes.to_string(), "--dir"])
            .arg(dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut process = spawn_bound(&mut command).expect("the binary runs");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        let urls: Vec<String> = output
            .lines()
            .map(|line| line.expect("text"))
            .filter(|line| line.starts_with("http://"))
            .take(nodes)
            .collect();
        assert_eq!(urls.len(), nodes, "the demo ended: {:?}", process.wait());
        Demo { process, urls, _dir: dir }
    }

    /// Sends SIGTERM and waits for the end of the process.
    fn stop(mut self) {
        assert!(
            Command::new("kill")
                .arg(self.process.id().to_string())
                .status()
                .expect("kill is installed")
                .success()
        );
        wait_for("end of the demo", || self.process.try_wait().expect("our child"));
    }
}

#[test]
fn commands_work_on_demo_cluster() {
    let demo = Demo::start(3);
    let first = demo.urls[0].clone();
    let last = demo.urls[2].clone();
    let all = demo.urls.join(",");

    let (code, version, _) = flotilla(&["put", "a key/ä", "hello", "--endpoint", &first]);
    assert_eq!(code, 0);
    assert_eq!(
        flotilla(&["get", "a key/ä", "--endpoint", &last]),
        (0, "hello".into(), String::new())
    );
    assert_eq!(flotilla(&["get", "nothing", "--endpoint", &last]).0, 3);

    assert_eq!(flotilla(&["put", "a key/ä", "x", "--if-absent", "--endpoint", &last]).0, 1);
    assert_eq!(
        flotilla(&["put", "a key/ä", "x", "--if-version", "999999", "--endpoint", &last]).0,
        1
    );
    assert_eq!(
        flotilla(&["put", "a key/ä", "world", "--if-version", version.trim(), "--endpoint", &last])
            .0,
        0
    );
    assert_eq!(flotilla(&["get", "a key/ä", "--endpoint", &first]).1, "world");

    let mut put = Command::new(binary());
    put.args(["put", "bytes", "-", "--endpoint", &first])
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut put = put.spawn().expect("the binary runs");
    put.stdin.take().expect("piped").write_all(b"\0\xff\n").expect("the command reads");
    assert!(put.wait().expect("our child").success());
    assert_eq!(run(&["get", "bytes", "--endpoint", &last]).stdout, b"\0\xff\n");

    assert_eq!(
        flotilla(&["del", "bytes", "--endpoint", &first]),
        (0, "deleted\n".into(), String::new())
    );
    assert_eq!(flotilla(&["del", "bytes", "--endpoint", &last]).1, "no such key\n");

    check_scans(&first, &last);

    assert_eq!(
        flotilla(&["incr", "visits/today", "--endpoint", &first]),
        (0, "1\n".into(), String::new())
    );
    assert_eq!(flotilla(&["incr", "visits/today", "--by", "-43", "--endpoint", &last]).1, "-42\n");
    assert_eq!(flotilla(&["get", "visits/today", "--endpoint", &first]).1, "-42");
    let json_of = |arguments: &[&str]| -> Value {
        let (code, text, error) = flotilla(&[arguments, &["--json", "--endpoint", &last]].concat());
        assert_eq!((code, error.as_str()), (0, ""));
        serde_json::from_str(&text).expect("JSON")
    };
    let version = json_of(&["put", "a/json", "v"])["version"].clone();
    assert_eq!(
        json_of(&["get", "a/json"]),
        json!({"key": "a/json", "value": "v", "version": version})
    );
    assert_eq!(json_of(&["del", "a/json"]), json!({"deleted": true}));
    assert_eq!(json_of(&["incr", "visits/today"])["value"], -41);
    assert_eq!(flotilla(&["incr", "visits/today", "--by", "-1", "--endpoint", &first]).1, "-42\n");
    let (code, _, error) = flotilla(&["incr", "a key/ä", "--endpoint", &first]);
    assert!(
        code == 1 && error.contains("not_an_integer") && error.contains("nothing was changed"),
        "{code} {error}"
    );

    let claim = r#"{"if":[{"key":"x","exists":false}],"then":[{"put":{"key":"x","value":"1"}},
      {"delete":{"key":"y"}}]}"#;
    for (code, start) in [(0, r#"{"succeeded":true"#), (1, r#"{"succeeded":false"#)] {
        let output = flotilla(&["txn", claim, "--endpoint", &last]);
        assert!(output.0 == code && output.1.starts_with(start), "{output:?}");
    }

    assert_eq!(flotilla(&["put", "brief", "here", "--ttl", "50ms", "--endpoint", &first]).0, 0);
    wait_for("expiry", || (flotilla(&["get", "brief", "--endpoint", &last]).0 == 3).then_some(()));

    // On a slow machine, a replica may be silent for a moment.
    wait_for("status that tolerates a lost node", || {
        let (code, status, _) = flotilla(&["cluster", "status", "--endpoint", &all]);
        assert!(code == 0 && status.contains("ok: 3 nodes, 6 shards: "), "{status}");
        status.contains("can lose any 1 node").then_some(())
    });
    let nodes: Value =
        serde_json::from_str(&flotilla(&["cluster", "nodes", "--json", "--endpoint", &all]).1)
            .expect("JSON");
    assert_eq!(nodes.as_array().map(Vec::len), Some(3));
    assert!(
        flotilla(&["cluster", "locate", "foo", "--endpoint", &all])
            .1
            .starts_with("slot 12182, shard s4, leader n")
    );

    let bench = [
        "bench",
        "mixed",
        "--ops",
        "500",
        "--duration",
        "20s",
        "--warmup",
        "0s",
        "--keys",
        "100",
        "-c",
        "8",
        "--json",
    ];
    // --leader-direct also reads the status of the cluster from these endpoints.
    for extra in [["--leader-direct", "--endpoint", &all], ["--rate=1000", "--endpoint", &all]] {
        // A node with a slow disk hands over its leaderships.
        let attempt = || {
            Some(flotilla(&[&bench[..], &extra].concat()))
                .filter(|(_, _, error)| !error.contains("has no leader"))
        };
        let (code, report, error) = wait_for("leaders of all shards", attempt);
        let report: Value = serde_json::from_str(&report)
            .unwrap_or_else(|_| panic!("exit {code}: {report} {error}"));
        assert_eq!(
            (code, &report["failures"], &report["server_processes"]),
            (0, &json!({}), &json!(3))
        );
        for positive in [
            "/thread_cpu_s_per_100k/loop",
            "/thread_cpu_s_per_100k/log",
            "/batches/writes_per_log_entry",
            "/batches/writes_per_sync",
        ] {
            assert!(
                report.pointer(positive).and_then(Value::as_f64) > Some(0.0),
                "{positive}: {report}"
            );
        }
    }

    let addresses: Vec<_> = demo
        .urls
        .iter()
        .map(|url| url.trim_start_matches("http://").parse().expect("an address"))
        .collect();
    let nodes = listening_processes(&addresses);
    assert_eq!(processor_times(&nodes).len(), 3);
    demo.stop();
    assert!(processor_times(&nodes).is_empty(), "the nodes still run after the demo");
}

/// Every node returns the keys of all shards in order.
fn check_scans(first: &str, last: &str) {
    for number in 0..12 {
        assert_eq!(
            flotilla(&[
                "put",
                &format!("s/{number:02}"),
                &format!("v\t{number}"),
                "--endpoint",
                first
            ])
            .0,
            0
        );
    }
    let all: String = (0..12).map(|number| format!("s/{number:02}\tv\\t{number}\n")).collect();
    for endpoint in [first, last] {
        assert_eq!(
            flotilla(&["scan", "--prefix", "s/", "--endpoint", endpoint]),
            (0, all.clone(), String::new())
        );
    }
    let range = [
        "scan",
        "--start",
        "s/03",
        "--end",
        "s/11",
        "--reverse",
        "--limit",
        "2",
        "--keys-only",
        "--endpoint",
        last,
    ];
    assert_eq!(flotilla(&range), (0, "s/10\ns/09\n".into(), String::new()));
    let (_, line, _) = flotilla(&["scan", "--prefix", "s/07", "--json", "--endpoint", last]);
    let item: Value = serde_json::from_str(&line).expect("a line of JSON");
    assert_eq!((&item["key"], &item["value"]), (&"s/07".into(), &"v\t7".into()), "{line}");

    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("all.ndjson");
    assert_eq!(
        flotilla(&["export", &file.display().to_string(), "--endpoint", last]),
        (0, String::new(), String::new())
    );
    let exported = std::fs::read_to_string(&file).expect("the export");
    let key = |line: &str| {
        serde_json::from_str::<Value>(line).expect("JSON")["key"].as_str().map(str::to_owned)
    };
    let keys: Vec<_> = exported.lines().map(key).collect();
    assert!(
        keys.is_sorted() && keys.len() == 13 && keys[0].as_deref() == Some("a key/ä"),
        "{keys:?}"
    );
    assert_eq!(flotilla(&["export", "--endpoint", first]), (0, exported.clone(), String::new()));

    let client = Client::new(vec![first.parse().expect("a URL")], Duration::from_secs(10));
    let response = block_on(client.send(&Request::new(Method::DELETE, "/v1/kv?prefix=s/")))
        .expect("a response");
    assert_eq!(response.body, "{\"deleted\":12}\n");
    assert_eq!(
        flotilla(&["scan", "--prefix", "s/", "--endpoint", last]),
        (0, String::new(), String::new())
    );

    let path = file.display().to_string();
    let (code, done, _) = flotilla(&["import", &path, "--json", "--endpoint", first]);
    assert_eq!(
        (code, done.as_str()),
        (
            0,
            "{\"expired\":0,\"lines\":13,\"repeated\":0,\"skipped\":0,\"whole\":true,\"written\":\
             13}\n"
        )
    );
    let without_versions = |text: &str| -> Vec<Value> {
        let item = |line| {
            let mut item: Value = serde_json::from_str(line).expect("JSON");
            item.as_object_mut().expect("an object").remove("version");
            item
        };
        text.lines().map(item).collect()
    };
    let (code, again, _) = flotilla(&["export", "--endpoint", last]);
    assert_eq!((code, without_versions(&again)), (0, without_versions(&exported)));
    let (code, done, _) =
        flotilla(&["import", &path, "--only-absent", "--json", "--endpoint", last]);
    assert!(
        code == 0 && done.contains("\"skipped\":13") && done.contains("\"written\":0"),
        "{done}"
    );
    assert_eq!(
        std::fs::read_dir(dir.path()).expect("readable").count(),
        1,
        "other files are left after a complete import"
    );

    check_expiry(dir.path(), first, last);

    // After the invalid line is corrected, the import succeeds.
    let invalid = exported.split_inclusive('\n').take(7).chain(["invalid\n"]).collect::<String>();
    std::fs::write(&file, invalid).expect("written");
    let (code, _, error) = flotilla(&["import", &path, "--endpoint", first]);
    assert!(
        code == 1 && error.contains("line 8") && error.contains("nothing was imported"),
        "{error}"
    );
    std::fs::write(&file, exported.as_bytes()).expect("written");
    let (code, done, _) = flotilla(&["import", &path, "--json", "--endpoint", first]);
    assert!(code == 0 && done.contains("\"whole\":true"), "{done}");
    assert_eq!(
        without_versions(&flotilla(&["export", "--endpoint", last]).1),
        without_versions(&exported)
    );
}

/// Export and import keep the expiry of a key.
fn check_expiry(dir: &Path, first: &str, last: &str) {
    let expires_at = || {
        let (code, json, error) = flotilla(&["get", "lock", "--json", "--endpoint", last]);
        assert_eq!((code, error.as_str()), (0, ""));
        serde_json::from_str::<Value>(&json).expect("JSON")["expires_at_ms"].as_u64()
    };
    assert_eq!(flotilla(&["put", "lock", "me", "--ttl", "1h", "--endpoint", first]).0, 0);
    let before = expires_at();
    assert!(before.is_some());
    let path = dir.join("locks.ndjson").display().to_string();
    assert_eq!(flotilla(&["export", &path, "--prefix", "lock", "--endpoint", last]).0, 0);
    assert_eq!(flotilla(&["del", "lock", "--endpoint", first]).0, 0);
    assert_eq!(flotilla(&["import", &path, "--endpoint", first]).0, 0);
    assert_eq!(expires_at(), before);
    assert_eq!(flotilla(&["del", "lock", "--endpoint", first]).0, 0);

    std::fs::write(&path, "{\"key\":\"lock\",\"value\":\"me\",\"expires_at_ms\":1500000000000}\n")
        .expect("written");
    let (code, done, _) = flotilla(&["import", &path, "--json", "--endpoint", first]);
    assert!(
        code == 0 && done.contains("\"expired\":1") && done.contains("\"written\":0"),
        "{done}"
    );
    assert_eq!(flotilla(&["get", "lock", "--endpoint", last]).0, 3);
    std::fs::write(&path, "{\"key\":\"lock\",\"value\":\"me\",\"ttl\":\"soon\"}\n")
        .expect("written");
    let (code, _, error) = flotilla(&["import", &path, "--endpoint", first]);
    assert!(code == 1 && error.contains("line 1: invalid `ttl`"), "{error}");
    std::fs::remove_file(&path).expect("the file");
    assert!(!Path::new(&format!("{path}.import")).exists(), "there is nothing to continue");
}
