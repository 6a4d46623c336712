//! The health that `cluster status` and the log report while nodes fail.

use super::{TestCluster, flotilla, wait_for};
use flotilla_node::cluster_health::Health;
use flotilla_protocol::health::HealthLevel;

impl TestCluster {
    fn wait_for_health(&self, is_expected: impl Fn(&Health) -> bool) -> Health {
        wait_for("expected health", || Some(self.status().health).filter(&is_expected))
    }

    /// Waits until the first node logs `text`.
    fn wait_for_log(&self, text: &str) -> String {
        wait_for(text, || Some(self.output(0)).filter(|log| log.contains(text)))
    }
}

#[test]
fn status_counts_killed_and_frozen_nodes_as_lost() {
    let mut cluster = TestCluster::start_with(3, &[]);
    let health = cluster.wait_for_health(|health| health.can_lose_nodes == 1);
    assert_eq!(health.to_string(), "ok: 3 nodes, 6 shards: can lose any 1 node");
    cluster.command(&["rebalance", "pause"]);
    assert!(cluster.command(&["status"]).contains("rebalancing is paused"));
    cluster.command(&["rebalance", "resume"]);

    cluster.kill(2);
    let health = cluster.status().health;
    assert!(
        health.can_lose_nodes == 0
            && health.level != HealthLevel::Ok
            && health.problems[0].starts_with("n3 "),
        "{health}"
    );
    cluster.wait_for_log("WARN flotilla_node: node n3 has been unreachable");
    cluster.restart(2);
    cluster.wait_for_log("node n3 is reachable again");
    cluster.wait_settled();
    cluster.wait_for_health(|health| health.can_lose_nodes == 1);

    for node in 1..cluster.size() {
        cluster.nodes.signal(node, libc::SIGSTOP);
    }
    let health = cluster.status().health;
    assert_eq!(health.can_lose_nodes, 0, "{health}");
    cluster.wait_for_health(|health| {
        health.level == HealthLevel::Down && health.summary.contains("6 of 6 shards do not serve")
    });
    let log = cluster.wait_for_log(
        "ERROR flotilla_node: 7 replicas on this node (control, s0, s1, s2, s3, ...) have no \
         leader",
    );
    for node in 1..cluster.size() {
        cluster.nodes.signal(node, libc::SIGCONT);
    }
    cluster.wait_for_log("all replicas on this node have a leader again");
    assert_eq!(log.matches("have no leader").count(), 1, "one line for all shards: {log}");
    cluster.wait_settled();
}

#[test]
fn new_cluster_can_lose_a_node_as_soon_as_its_status_says_so() {
    let mut cluster = TestCluster::start_with(1, &[]);
    let put = |cluster: &TestCluster, key: &str| {
        flotilla(&["put", key, key, "--endpoint", &cluster.endpoints()]).0 == 0
    };
    let keys = Vec::from_iter((0..30).map(|number| format!("k{number}")));
    assert!(keys.iter().all(|key| put(&cluster, key)));
    cluster.add("n2");
    cluster.add("n3");
    cluster.wait_for_health(|health| health.can_lose_nodes == 1);
    // The node that had the only replicas.
    cluster.kill(0);
    for key in &keys {
        let get = || {
            Some(flotilla(&["get", key, "--endpoint", &cluster.endpoints()]))
                .filter(|(code, ..)| *code != 1)
        };
        assert_eq!(wait_for("a leader", get).1.trim_end(), key);
        wait_for("a write", || put(&cluster, key).then_some(()));
    }
}

#[test]
fn status_reports_missing_replicas_of_removed_node() {
    let mut cluster = TestCluster::start_with(4, &["--shards", "64"]);
    cluster.kill(3);
    let endpoint = cluster.spec(0).endpoint().to_string();
    // The command is refused until the node is down.
    wait_for("removal of n4", || {
        (flotilla(&["cluster", "remove", "n4", "--force", "--endpoint", &endpoint]).0 == 0)
            .then_some(())
    });
    let mut was_incomplete = false;
    wait_for("settled cluster", || {
        let status = cluster.status();
        let is_complete = status.shards.iter().all(|shard| {
            shard
                .replicas
                .iter()
                .filter(|replica| replica.role == "voter" && replica.node != "n4")
                .count()
                >= 3
        });
        assert!(is_complete || status.health.can_lose_nodes == 0, "{}", status.health);
        was_incomplete |= !is_complete;
        status.is_settled().then_some(())
    });
    assert!(was_incomplete, "no status had a missing replica");
    cluster.wait_for_health(|health| health.can_lose_nodes == 1);
}
