//! `flotilla doctor` on a healthy cluster, and while nodes fail.

use super::{TestCluster, flotilla, wait_for};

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
    assert_eq!(healthy.matches("ok    ").count(), 14, "{healthy}");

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
