//! Upgrades a cluster of the last release node by node under load, returns to that release, and
//! upgrades it again.

use super::queue_client::QueueClient;
use super::{COMMIT_07, binary_of, write_cluster};
use crate::cluster::TestCluster;
use crate::releases::cluster::send;
use crate::releases::collections::start_with;
use crate::releases::content::{Content, Preserved};
use crate::releases::{NEWEST_LEVEL, PREVIOUS_LEVEL, current_binary, replicas};
use flotilla_local_cluster::follower::{Follower, now_ms};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// In each round, a client increments one shared key, and this many of its own in a transaction.
const OWN_KEYS: usize = 4;
/// More than the entries between two comparisons of digests.
const ROUNDS_PER_STEP: u64 = 300;
/// Each client uses all its queues twice.
const QUEUE_ROUNDS_PER_STEP: u64 = 16;
const ATTEMPTS_MAX: usize = 3_000;

#[derive(Default)]
struct Load {
    rounds: AtomicU64,
    is_over: AtomicBool,
    /// One for each node. It is locked while its node restarts.
    queues: Vec<Mutex<QueueClient>>,
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn upgrade_from_07_and_return_lose_nothing() {
    let old = &binary_of(COMMIT_07);
    let mut cluster = write_cluster(COMMIT_07, "three-stopped", 0);
    // The ports of stopped nodes would count as free.
    cluster.start_all(old);
    cluster.add_redis_listeners();
    cluster.stop_all();
    cluster.start_all(old);
    let backup = start_backup(&cluster, old);
    let queues = cluster.nodes.redis_addresses().into_iter().map(QueueClient::new);
    let load = Arc::new(Load { queues: queues.map(Mutex::new).collect(), ..Load::default() });
    let start_worker = |node| {
        let load = Arc::clone(&load);
        std::thread::spawn(move || load.run_queues(node))
    };
    let workers: Vec<_> = (0..load.queues.len()).map(start_worker).collect();
    let clients = [0, 1, 2].map(|client| {
        let mut nodes: Vec<SocketAddr> = cluster.nodes.specs().map(|spec| spec.http).collect();
        nodes.rotate_left(client);
        let load = Arc::clone(&load);
        std::thread::spawn(move || load.run(client, &nodes))
    });

    load.wait_for_rounds(&cluster);
    for binary in [current_binary(), old, current_binary()] {
        replace_nodes(&mut cluster, binary, &load);
        assert_eq!(cluster.level(), PREVIOUS_LEVEL);
    }
    cluster.finish_upgrade();
    load.wait_for_rounds(&cluster);
    // Each log now has both formats.
    replace_nodes(&mut cluster, current_binary(), &load);
    load.is_over.store(true, Relaxed);
    for client in clients.into_iter().chain(workers) {
        client.join().expect("all requests succeed in the end");
    }

    verify_backup(&cluster, backup, &load);
    let rounds = load.rounds.load(Relaxed);
    assert_eq!(cluster.json("/v1/kv/load/shared"), rounds);
    cluster.ask("DELETE /v1/kv?prefix=load/", "", b"");
    Content::load(&cluster).verify(&cluster, Preserved::Versions);
    replicas::verify(&mut cluster);
    assert!(cluster.refusal(0, old).contains(&format!("format {NEWEST_LEVEL}")));
    println!("{rounds} writes and {rounds} transactions, each applied once");
    println!("rounds of the queues: {:?}", load.queue_rounds());
}

fn start_backup(cluster: &TestCluster, binary: &Path) -> Follower {
    let mut command = Command::new(binary);
    command.args(["backup", "--interval", "1s", "--endpoint", &cluster.endpoints(), "--follow"]);
    command.arg(cluster.path("archive"));
    Follower::start(command, &cluster.path("archive-writer")).expect("the binary runs")
}

/// The backup of the earlier release has run through all steps, and has the last writes.
fn verify_backup(cluster: &TestCluster, mut backup: Follower, load: &Load) {
    let end_ms = now_ms();
    cluster.wait_for("a later point", || {
        backup.check_running().expect("the backup survives the upgrade");
        backup.points().ok()?.last().filter(|point| **point > end_ms).copied()
    });
    backup.kill().expect("it still runs");
    let mut empty = TestCluster::new(1);
    let mut restored = start_with(&mut empty, current_binary());
    empty.command_of(current_binary(), &format!("restore {}", cluster.path("archive").display()));
    for client in &load.queues {
        lock(client).verify_cheap_writes(&mut restored);
    }
}

fn replace_nodes(cluster: &mut TestCluster, binary: &Path, load: &Load) {
    for node in 0..cluster.size() {
        let mut paused = lock(&load.queues[node]);
        paused.disconnect();
        // After a kill, the other release has to apply the log.
        if node == 1 {
            cluster.kill(node)
        } else {
            cluster.stop(node)
        }
        cluster.start_all(binary);
        drop(paused);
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

    fn run_queues(&self, node: usize) {
        for _ in (0..1_000_000).take_while(|_| !self.is_over.load(Relaxed)) {
            lock(&self.queues[node]).run_round();
            // The mutex is not fair.
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn queue_rounds(&self) -> Vec<u64> {
        self.queues.iter().map(|client| lock(client).rounds).collect()
    }

    fn wait_for_rounds(&self, cluster: &TestCluster) {
        let queue_rounds = self.queue_rounds();
        let goal = self.rounds.load(Relaxed) + ROUNDS_PER_STEP;
        cluster.wait_for("more writes", || (self.rounds.load(Relaxed) >= goal).then_some(()));
        for (client, before) in self.queues.iter().zip(queue_rounds) {
            let goal = before + QUEUE_ROUNDS_PER_STEP;
            cluster.wait_for("more jobs", || (lock(client).rounds >= goal).then_some(()));
        }
    }
}

fn lock(client: &Mutex<QueueClient>) -> MutexGuard<'_, QueueClient> {
    client.lock().expect("all commands on queues have the right reply")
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
