//! The number of nodes and of replicas changes under writes.

use super::{TestCluster, block_on, flotilla};
use flotilla_client::{Client, Method, Request};
use flotilla_protocol::status::ShardStatus;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Writes new keys until `stop` is set. Returns the acknowledged ones.
async fn write(client: Client, writer: usize, stop: &AtomicBool) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{writer}/{number}");
        let put = Request::new(Method::PUT, format!("/v1/kv/{key}")).body(key.clone());
        if client.send(&put).await.is_ok_and(|response| response.is_success()) {
            acknowledged.push(key);
        }
    }
    acknowledged
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Clients write through the first node during `change`. Each acknowledged key must then exist.
fn assert_loses_nothing(cluster: &mut TestCluster, change: impl FnOnce(&mut TestCluster)) {
    let client = Client::new(vec![cluster.spec(0).endpoint()], Duration::from_secs(5));
    let stop = AtomicBool::new(false);
    let acknowledged: Vec<String> = std::thread::scope(|scope| {
        // Also after a panic, because the scope waits for the writers.
        let running = StopOnDrop(&stop);
        let start_writer = |writer| {
            let (client, stop) = (client.clone(), &stop);
            scope.spawn(move || block_on(write(client, writer, stop)))
        };
        let writers: Vec<_> = (0..4).map(start_writer).collect();
        change(cluster);
        drop(running);
        writers.into_iter().flat_map(|writer| writer.join().expect("no panic")).collect()
    });

    let (code, out, error) = flotilla(&["scan", "--keys-only", "--endpoint", &cluster.endpoints()]);
    assert_eq!((code, error.as_str()), (0, ""));
    let found: BTreeSet<&str> = out.lines().collect();
    let lost: Vec<&String> =
        acknowledged.iter().filter(|key| !found.contains(key.as_str())).collect();
    assert!(
        lost.is_empty(),
        "{} of {} acknowledged writes are lost: {lost:?}",
        lost.len(),
        acknowledged.len()
    );
    assert!(acknowledged.len() > 100, "only {} writes were acknowledged", acknowledged.len());
}

#[test]
fn cluster_shrinks_to_one_node_and_grows_without_losing_writes() {
    let mut cluster = TestCluster::start(3);
    let first = cluster.spec(0).endpoint();
    let (code, _, error) = flotilla(&["cluster", "remove", "n3", "--endpoint", &first.to_string()]);
    assert!(code == 1 && error.contains("--allow-degraded"), "{code} {error}");

    assert_loses_nothing(&mut cluster, |cluster| {
        for name in ["n3", "n2"] {
            let out = cluster.command(&["remove", name, "--allow-degraded"]);
            assert_eq!(out, format!("{name} is removed: its data directory can be deleted\n"));
            cluster.wait_removed(cluster.size() - 1);
            cluster.wait_settled();
        }
        cluster.add("n2");
        cluster.add("n3");
        cluster.wait_settled();
    });
}

#[test]
fn number_of_replicas_is_lowered_only_with_consent() {
    let cluster = TestCluster::replicated();
    for (count, exit_code, cause) in [("1", 1, "--yes"), ("2", 2, "expected 1, 3, 5 or 7")] {
        let (code, _, error) = cluster.run(&["cluster", "set-replicas", count]);
        assert!(code == exit_code && error.contains(cause), "{code} {error}");
    }
    assert!(cluster.command(&["set-replicas", "1", "--dry-run"]).contains("deleted: 6\n3 changes"));
    assert_eq!(cluster.status().replicas_desired, 3);
    cluster.command(&["rebalance", "pause"]);
    assert_eq!(cluster.command(&["set-replicas", "1", "--yes"]), "each shard has 1 replica\n");
    assert!(cluster.status().shards.iter().all(|shard| shard.replicas.len() == 1));
    for command in [&["cluster", "status"][..], &["doctor"]] {
        cluster
            .wait_for("advice", || cluster.run(command).1.contains("set-replicas 3").then_some(()));
    }
    let (_, out, error) = cluster.run(&["cluster", "set-replicas", "5"]);
    assert!(out.contains("3 of 5 replicas") && error.contains("start 2 more"), "{out}{error}");
}

#[test]
#[ignore = "long"]
fn replicas_go_from_1_to_3_to_5_to_3_under_kills() {
    let mut cluster = TestCluster::start_with(5, &["--shards", "10", "--replicas", "1"]);
    assert_loses_nothing(&mut cluster, |cluster| {
        for (count, victim) in [(3, 1), (5, 0), (3, 4)] {
            let command = ["set-replicas", &count.to_string(), "--yes"];
            let has_all = |shard: &ShardStatus| shard.replicas.len() == count;
            cluster.command(&[&command[..], &["--no-wait"]].concat());
            cluster
                .wait_for("a change", || cluster.status().shards.iter().any(has_all).then_some(()));
            cluster.kill(victim);
            cluster.restart(victim);
            block_on(cluster.nodes.wait_ready(victim)).expect("ready");
            assert_eq!(cluster.command(&command), format!("each shard has {count} replicas\n"));
            cluster.wait_for("failover", || {
                (cluster.status().health.can_lose_nodes == count / 2).then_some(())
            });
        }
        cluster.kill(2);
    });
}
