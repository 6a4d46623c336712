//! A cluster shrinks from three nodes to one and grows again, under writes.

use super::{TestCluster, block_on, flotilla};
use flotilla_client::{Client, Method, Request};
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

#[test]
fn cluster_shrinks_to_one_node_and_grows_without_losing_writes() {
    let mut cluster = TestCluster::start(3);
    let first = cluster.spec(0).endpoint();
    let (code, _, error) = flotilla(&["cluster", "remove", "n3", "--endpoint", &first.to_string()]);
    assert!(code == 1 && error.contains("--allow-degraded"), "{code} {error}");

    let client = Client::new(vec![first], Duration::from_secs(5));
    let stop = AtomicBool::new(false);
    let acknowledged: Vec<String> = std::thread::scope(|scope| {
        // Also after a panic, because the scope waits for the writers.
        let running = StopOnDrop(&stop);
        let start_writer = |writer| {
            let (client, stop) = (client.clone(), &stop);
            scope.spawn(move || block_on(write(client, writer, stop)))
        };
        let writers: Vec<_> = (0..4).map(start_writer).collect();
        for name in ["n3", "n2"] {
            let out = cluster.command(&["remove", name, "--allow-degraded"]);
            assert_eq!(out, format!("{name} is removed: its data directory can be deleted\n"));
            cluster.wait_removed(cluster.size() - 1);
            cluster.wait_settled();
        }
        cluster.add("n2");
        cluster.add("n3");
        cluster.wait_settled();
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
