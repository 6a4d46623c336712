//! The cases in which a node delays its stop.

use super::decision::{TerminatingPeers, is_needed};
use flotilla_protocol::status::ClusterStatus;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// The nodes are named from `n0`. The first three are the voters.
fn cluster(states: &[&str], can_lose_nodes: usize) -> ClusterStatus {
    let node = |(id, state)| {
        json!({
            "name": format!("n{id}"), "id": flotilla_types::NodeId(1), "zone": "", "state": state,
            "replicas": 1, "leaders": 0, "bytes": 0,
        })
    };
    let voters = ["n0", "n1", "n2"];
    let replicas = voters.map(|name| json!({"node": name, "role": "voter"}));
    let status = json!({
        "cluster_id": "c1", "replicas_wanted": 3, "shards_total": 1, "control": {"voters": voters},
        "nodes": Vec::from_iter(states.iter().enumerate().map(node)), "moves": [],
        "shards": [{"id": 0, "slots": [0, 16383], "term": 1, "replicas": replicas}],
        "rebalancing": {"paused": false, "bytes_per_second": 0, "throttled": false},
        "seen_by": "n1", "authoritative": true,
        "health": {
            "level": "ok", "can_lose_nodes": can_lose_nodes, "summary": "", "problems": [],
            "unreachable": [], "shards_incomplete": 0,
        },
    });
    serde_json::from_value(status).expect("a status")
}

#[test]
fn voter_waits_until_the_cluster_can_lose_a_node() {
    assert!(is_needed(&cluster(&["down", "up", "up"], 0), "n2", &[]));
    assert!(is_needed(&cluster(&["down", "suspect", "up"], 0), "n2", &[]));
    assert!(is_needed(&cluster(&["up"; 3], 0), "n2", &[]));
    assert!(!is_needed(&cluster(&["up"; 3], 1), "n2", &[]));
}

#[test]
fn nodes_stop_in_turn_unless_all_are_terminating() {
    let status = cluster(&["up"; 3], 1);
    assert!(!is_needed(&status, "n1", &["n2"]));
    assert!(is_needed(&status, "n2", &["n1"]));
    assert!(!is_needed(&status, "n2", &["n0", "n1"]));
}

#[test]
fn node_does_not_wait_if_that_protects_nothing() {
    assert!(!is_needed(&cluster(&["up"; 2], 0), "n1", &[]));
    assert!(!is_needed(&cluster(&["down", "down", "up", "up"], 0), "n2", &[]));
    assert!(!is_needed(&cluster(&["down", "up", "up", "removed"], 0), "n3", &[]));
    let one_replica = ClusterStatus { replicas_desired: 1, ..cluster(&["up"; 3], 0) };
    assert!(!is_needed(&one_replica, "n2", &[]));
}

#[test]
fn faulty_node_stops_only_if_all_others_are_fit() {
    let mut status = cluster(&["up"; 3], 0);
    status.nodes[2].degraded = Some("slow-disk".into());
    assert!(!is_needed(&status, "n2", &[]));
    status.health.shards_incomplete = 1;
    assert!(is_needed(&status, "n2", &[]));
    status.nodes[2].degraded = Some("disk-full".into());
    assert!(!is_needed(&status, "n2", &[]));
    assert!(is_needed(&status, "n1", &[]));
    status.shards[0].replicas[0].damaged = true;
    assert!(is_needed(&status, "n2", &[]));
    status.nodes[1].degraded = Some("disk-full".into());
    assert!(!is_needed(&status, "n2", &[]), "writes fail already");
}

#[test]
fn node_waits_for_a_peer_whose_hook_has_ended_until_the_status_shows_its_stop() {
    let is_needed_after = |seconds, status: ClusterStatus| {
        let last_answer = Instant::now();
        let mut peers = TerminatingPeers::default();
        peers.insert("n1", last_answer);
        peers.forget_stopped(&status, last_answer + Duration::from_secs(seconds));
        is_needed(&status, "n2", &peers.names())
    };
    assert!(is_needed_after(14, cluster(&["up"; 3], 1)));
    assert!(!is_needed_after(15, cluster(&["up"; 3], 1)), "it has restarted unnoticed");
    assert!(!is_needed_after(1, cluster(&["up", "down", "up", "up", "up"], 1)));
}
