//! `flotilla doctor` on a healthy cluster, and while nodes fail.

use super::check::flip_bit;
use super::{TestCluster, flotilla, wait_for};
use crate::redis::Redis;

impl TestCluster {
    /// Repeats the diagnosis until it has this many problems and contains `texts`.
    fn diagnose(&self, problems: usize, texts: &[&str]) -> String {
        let endpoints = self.endpoints();
        wait_for(&texts.join(" and "), || {
            let (code, out, _) = flotilla(&["doctor", "--timeout", "3s", "--endpoint", &endpoints]);
            let is_expected = out.matches("fail  ").count() == problems
                && texts.iter().all(|text| out.contains(text));
            is_expected.then(|| assert_eq!(code, i32::from(problems > 0), "{out}")).map(|()| out)
        })
    }
}

#[test]
fn doctor_finds_killed_and_frozen_nodes() {
    let mut cluster = TestCluster::start(3);
    let healthy = cluster.diagnose(0, &["can lose any 1 node"]);
    assert_eq!(healthy.matches("ok    ").count(), 15, "{healthy}");

    // The first endpoint does not respond any more.
    cluster.kill(0);
    cluster.diagnose(
        1,
        &[
            "fail  nodes: n1 has been down for ",
            "      fix: start it again",
            "ok    shards: all 8 have a leader",
        ],
    );
    let (code, json, _) = flotilla(&["doctor", "--json", "--endpoint", &cluster.endpoints()]);
    let findings: Vec<serde_json::Value> =
        json.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert!(
        code == 1
            && findings[0]["ok"] == false
            && findings[0]["fix"].is_string()
            && findings[1]["ok"] == true,
        "{json}"
    );

    // Only one node is left, so no shard has a quorum.
    cluster.nodes.signal(1, libc::SIGSTOP);
    cluster.diagnose(
        3,
        &[
            "fail  nodes: n2 accepts connections",
            "fix: run `kill -CONT",
            "fail  shards: 8 of 8 have no leader",
        ],
    );
}

#[test]
fn data_without_any_backup_is_a_warning() {
    const WARNING: &str = "warn  backups: ";
    let cluster = TestCluster::small();
    let report = || cluster.run(&["doctor"]).1;
    assert!(!report().contains(WARNING));
    assert_eq!(cluster.run(&["put", "k", "v"]).0, 0);
    wait_for("the warning", || report().contains(WARNING).then_some(()));
    assert_eq!(cluster.run(&["backup", "first.backup"]).0, 0);
    let report = report();
    assert!(report.contains("ok    shards") && !report.contains(WARNING), "{report}");
}

#[test]
fn damage_in_the_only_voter_is_never_ok_and_leads_to_a_recovery() {
    damage_only_voter(3);
}

/// With two nodes, the control group has only one voter too.
#[test]
fn damage_is_reported_without_a_control_leader() {
    damage_only_voter(2);
}

fn damage_only_voter(nodes: usize) {
    let mut cluster = TestCluster::start_with(1, &["--shards", "1"]);
    cluster.command(&["rebalance", "limit", "16KiB"]);
    let mut redis = Redis::at(cluster.redis_address());
    for number in 0..20 {
        redis.run(&format!("SET k{number} {}", "x".repeat(100_000)));
    }
    for number in 2..=nodes {
        cluster.add(&format!("n{number}"));
    }
    cluster.wait_for("a learner", || (cluster.status().shards[0].replicas.len() > 1).then_some(()));
    cluster.kill(0);
    let log = std::fs::read_dir(cluster.spec(0).data_dir.join("log")).expect("readable");
    let files = log.map(|entry| entry.expect("readable").path());
    let segments = files.filter(|path| path.extension().is_some_and(|end| end == "log"));
    let segment = segments.max().expect("a segment");
    let bytes = std::fs::read(&segment).expect("readable");
    // An entry of the shard, and one of the control group.
    for text in ["x".repeat(20), cluster.spec(1).http.to_string()] {
        let offset = bytes.windows(text.len()).position(|part| part == text.as_bytes());
        flip_bit(&segment, offset.expect("the entry"));
    }
    cluster.restart(0);

    cluster.wait_for("the advice to recover", || {
        for node in cluster.nodes.specs() {
            let endpoint = node.endpoint().to_string();
            let (_, status, _) = flotilla(&["cluster", "status", "--endpoint", &endpoint]);
            assert!(!status.contains("\nok:"), "{status}");
        }
        let (code, out, _) = cluster.run(&["doctor"]);
        assert_eq!(code, 1, "{out}");
        out.contains("fix: run `flotilla cluster recover`").then_some(())
    });
    assert_eq!(cluster.status().nodes[0].state, "up");
    let plan = cluster.command(&["recover", "--yes"]);
    assert!(plan.contains("removes no node") && !plan.contains("removed nodes"), "{plan}");
    cluster.wait_for("a write", || (cluster.run(&["put", "k", "v"]).0 == 0).then_some(()));
}

#[test]
fn unsure_replicas_are_shown_with_the_node_that_they_wait_for() {
    let mut cluster = TestCluster::start_with(3, &["--shards", "1"]);
    cluster.diagnose(0, &["can lose any 1 node"]);
    cluster.kill(2);
    cluster.kill(0);

    let log = cluster.spec(0).data_dir.join("log");
    let copy = cluster.path("copy");
    for entry in std::fs::read_dir(&log).expect("readable") {
        let file = entry.expect("readable").path();
        std::fs::copy(&file, &copy).expect("copied");
        std::fs::rename(&copy, file).expect("replaced");
    }
    cluster.restart(0);

    cluster.diagnose(3, &["fail  unsure replicas: 2 replicas on n1", "fail  nodes: n3"]);
    cluster.wait_for("the name of the awaited node", || {
        cluster.command(&["status"]).contains("without an answer from n3;").then_some(())
    });
    cluster.restart(2);
    cluster.diagnose(0, &["can lose any 1 node"]);
}
