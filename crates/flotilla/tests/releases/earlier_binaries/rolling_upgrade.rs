//! Upgrades a cluster of 0.2.0 node by node under load, returns to 0.2.0, and upgrades it again.

use super::{binary_of, write_cluster};
use crate::cluster::TestCluster;
use crate::releases::cluster::send;
use crate::releases::content::{Content, Preserved};
use crate::releases::{RELEASE_02, current_binary, replicas};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// In each round, a client increments one shared key, and this many of its own in a transaction.
const OWN_KEYS: usize = 4;
/// More than the entries between two comparisons of digests.
const ROUNDS_PER_STEP: u64 = 300;
const ATTEMPTS_MAX: usize = 3_000;

#[derive(Default)]
struct Load {
    rounds: AtomicU64,
    is_over: AtomicBool,
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn upgrade_and_return_lose_nothing() {
    let old = &binary_of(RELEASE_02);
    let mut cluster = write_cluster(RELEASE_02, "three-stopped", 0);
    cluster.start_all(old);
    let load = Arc::new(Load::default());
    let clients = [0, 1, 2].map(|client| {
        let mut nodes: Vec<SocketAddr> = cluster.nodes.specs().map(|spec| spec.http).collect();
        nodes.rotate_left(client);
        let load = Arc::clone(&load);
        std::thread::spawn(move || load.run(client, &nodes))
    });

    for binary in [current_binary(), old, current_binary()] {
        replace_nodes(&mut cluster, binary, &load);
    }
    cluster.finish_upgrade();
    load.wait_for_rounds(&cluster);
    load.is_over.store(true, Relaxed);
    for client in clients {
        client.join().expect("all requests succeed in the end");
    }

    let rounds = load.rounds.load(Relaxed);
    assert_eq!(cluster.json("/v1/kv/load/shared"), rounds);
    cluster.ask("DELETE /v1/kv?prefix=load/", "", b"");
    Content::load(&cluster).verify(&cluster, Preserved::Versions);
    replicas::verify(&mut cluster);
    assert!(cluster.refusal(0, old).contains("format 2"));
    println!("{rounds} writes and {rounds} transactions, each applied once");
}

fn replace_nodes(cluster: &mut TestCluster, binary: &Path, load: &Load) {
    for node in 0..cluster.size() {
        // After a kill, the other release has to apply the log.
        if node == 1 {
            cluster.kill(node)
        } else {
            cluster.stop(node)
        }
        cluster.start_all(binary);
        load.wait_for_rounds(cluster);
    }
}

impl Load {
    fn run(&self, client: usize, nodes: &[SocketAddr]) {
        let mut checks = Vec::new();
        let keys: Vec<String> = (0..OWN_KEYS).map(|key| format!("load/{client}/{key}")).collect();
        for round in (0..100_000).take_while(|_| !self.is_over.load(Relaxed)) {
            apply_once(nodes, "POST /v1/kv/load/shared/incr", &format!("w{client}-{round}"), "");
            let values: Vec<_> =
                keys.iter().map(|key| json!({"key": key, "value": round.to_string()})).collect();
            let puts: Vec<_> = values.iter().map(|value| json!({"put": value})).collect();
            let transaction = json!({"if": checks, "then": puts}).to_string();
            let result =
                apply_once(nodes, "POST /v1/txn", &format!("t{client}-{round}"), &transaction);
            assert_eq!(result["succeeded"], true, "a transaction was lost, or applied twice");
            checks = values;
            self.rounds.fetch_add(1, Relaxed);
        }
    }

    fn wait_for_rounds(&self, cluster: &TestCluster) {
        let goal = self.rounds.load(Relaxed) + ROUNDS_PER_STEP;
        cluster.wait_for("more writes", || (self.rounds.load(Relaxed) >= goal).then_some(()));
    }
}

fn apply_once(nodes: &[SocketAddr], line: &str, id: &str, body: &str) -> Value {
    let header = format!("idempotency-key: {id}");
    for node in nodes.iter().cycle().take(ATTEMPTS_MAX) {
        match send(*node, line, &header, body.as_bytes()) {
            Some(response) if response.is_success() => {
                return serde_json::from_slice(&response.body).expect("JSON");
            }
            Some(response) => assert!(response.status >= 500, "{line}: {response:?}"),
            None => {}
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!("{line} failed {ATTEMPTS_MAX} times");
}
